"""The demo's HTTP routes, which serve the page and its state, and handle its buttons."""

from __future__ import annotations

from importlib.resources import files

import msgspec

from dynamo_py import carts
from dynamo_py.server.http.protocol.exchange import (
    JSON,
    HttpError,
    HttpRequest,
    HttpResponse,
    json_response,
)
from dynamo_py.server.http.serving.event_streams import event_response
from dynamo_py.server.http.serving.routes import Routes
from shopping_cart.web.demonstration import Demonstration
from shopping_cart.web.shoppers import DEVICES

FILES = {
    "": ("index.html", "text/html; charset=utf-8"),
    "shop.css": ("shop.css", "text/css; charset=utf-8"),
    "shop.js": ("shop.js", "text/javascript; charset=utf-8"),
}
"""Maps each URL path to the name and content type of a static file."""
HEADERS = {
    "Content-Security-Policy": "default-src 'self'; img-src data:; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}


class CartChange(msgspec.Struct, frozen=True):
    """The JSON body of a button's request: the arguments that are not part of the URL path."""

    item: str = ""
    is_cut: bool = False


class WebPages:
    """The handlers for the demo page's requests."""

    def __init__(self, demonstration: Demonstration) -> None:
        self._demonstration = demonstration
        folder = files("shopping_cart.web").joinpath("page")
        self._files = {path: (folder / name).read_bytes() for path, (name, _) in FILES.items()}

    def add_to(self, routes: Routes) -> None:
        """Register all handlers with ``routes``."""
        for path in FILES:
            routes.add("GET", f"/{path}", self.show_file)
        routes.add("GET", "/state", self.show_state)
        routes.add("GET", "/changes", self.stream_changes)
        actions = ("add", "remove", "checkout")
        of_devices = [f"{device}/{action}" for device in DEVICES for action in actions]
        for path in ("network", "merge", "again", "restock", *of_devices):
            routes.add("POST", f"/{path}", self.change)

    async def show_file(self, request: HttpRequest) -> HttpResponse:
        """Serve one of the page's static files."""
        path = "/".join(request.segments)
        return HttpResponse(200, self._files[path], {"Content-Type": FILES[path][1], **HEADERS})

    async def show_state(self, request: HttpRequest) -> HttpResponse:
        """Return the demo's current state as JSON."""
        return json_response(await self._demonstration.state())

    async def stream_changes(self, request: HttpRequest) -> HttpResponse:
        """Send a server-sent event whenever the state changes."""
        return event_response(self._demonstration.updates.events())

    async def change(self, request: HttpRequest) -> HttpResponse:
        """Perform a button's action, and return the new state."""
        asked, demonstration = _body(request), self._demonstration
        match request.segments:
            case ["network"]:
                if asked.is_cut:
                    demonstration.cut()
                else:
                    demonstration.join()
            case ["merge"]:
                await demonstration.merge()
            case ["again"]:
                await demonstration.reset()
            case ["restock"]:
                await demonstration.restock()
            case [device, "checkout"]:
                await demonstration.check_out(device)
            case [device, "add"]:
                item = asked.item.strip()
                if not 0 < len(item) <= carts.ITEM_CHARACTERS_MAX:
                    raise HttpError(400, f"an item has 1 to {carts.ITEM_CHARACTERS_MAX} characters")
                await demonstration.add(device, item)
            case [device, _]:
                await demonstration.remove(device, asked.item)
        demonstration.updates.announce()  # The network switch and the notices are in no bucket.
        return await self.show_state(request)


def _body(request: HttpRequest) -> CartChange:
    """Decode the body of a request. Raises `HttpError` if it is invalid.

    The content type must be JSON, because browsers do not let pages from other sites send that
    type.
    """
    if request.headers.get("content-type") != JSON:
        raise HttpError(415, f"send {JSON}")
    try:
        return msgspec.json.decode(request.body, type=CartChange)
    except msgspec.DecodeError as error:
        raise HttpError(400, str(error)) from None

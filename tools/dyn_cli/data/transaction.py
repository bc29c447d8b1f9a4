"""The command `transaction`."""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.output import Answer, counted, is_terminal

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.server.http.transactions.document import ParsedKey


def _read(ctx: click.Context, _: click.Parameter, path: str | None) -> list[ParsedKey]:
    """Parse the document before connecting, so that a slow pipe does not use up the timeout."""
    # click sets this flag during shell completion, which must not read any input.
    if ctx.resilient_parsing:
        return []
    from dynamo_py.errors import InvalidRequest
    from dynamo_py.server.http.transactions.document import DOCUMENT_BYTES_MAX, parse_document

    # An explicit "-" reads even from a terminal. `sys.stdin` is None if stdin is closed.
    reads_stdin = path in (None, "-")
    if reads_stdin and (sys.stdin is None or (not path and is_terminal(sys.stdin))):
        raise click.UsageError("no document: name a FILE, or pipe the document to stdin", ctx)
    with click.open_file(path or "-", "rb") as file:
        # The extra byte lets the parser detect a document that is too large.
        data = file.read(DOCUMENT_BYTES_MAX + 1)
    try:
        return parse_document(data)
    except InvalidRequest as error:
        raise click.UsageError(error.message, ctx) from None


@command("transaction")
@click.argument(
    "document",
    metavar="[FILE]",
    required=False,
    type=click.Path(exists=True, dir_okay=False, allow_dash=True),
    callback=_read,
)
async def transaction(store: Store, timeout_s: float, document: list[ParsedKey]) -> Answer:
    """Write several keys of strong buckets atomically.

    FILE or stdin has a JSON document with one item for each key. An item has a condition ("context"
    from `get --json`, or "if_absent"), a write ("value", "text", "value_base64" or "delete"), or
    both. If a condition does not hold, nothing is written and the exit status is 5.

    \b
    Example of a document:
      {"keys": [
        {"bucket": "strong/ids", "key": "ann", "if_absent": true, "value": 7},
        {"bucket": "strong/users", "key": "7", "value": {"name": "ann"}}
      ]}
    """
    from dynamo_py.errors import DeadlineExceeded, DynamoError
    from dynamo_py.server.http.transactions.committing import commit_parts
    from dynamo_py.server.http.transactions.document import encode_parts

    requests = store.low_level.requests
    parts = encode_parts(document, requests.properties_of)
    try:
        await commit_parts(
            parts,
            partial(requests.writes.commit, requests.ask),
            monotonic=requests.monotonic,
            pause=requests.pause,
            timeout_s=timeout_s,
        )
    except DynamoError as error:
        if error.outcome == "unknown":  # The exit status 5 would say that nothing was written.
            raise DeadlineExceeded(error.message, outcome="unknown") from None
        raise
    written = sum(part.writes for part in parts)
    checked = len(parts) - written
    text = f"committed: {counted(written, 'key')} written"
    text += f", {checked} only checked" if checked else ""
    return Answer({"written": written, "checked": checked}, (text,))

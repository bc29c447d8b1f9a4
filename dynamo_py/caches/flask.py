"""The backend for Flask-Caching.

    app.config["CACHE_TYPE"] = "dynamo_py.caches.flask.DynamoPyCache"

This is a second name for the cachelib backend, because Flask-Caching does not pass its settings to
a class whose path contains "cachelib".
"""

from __future__ import annotations

from dynamo_py.caches.cachelib import DynamoPyCache

__all__ = ["DynamoPyCache"]

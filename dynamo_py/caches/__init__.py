"""Cache backends that let web frameworks and caching libraries use the store.

- `dynamo_py.caches.cachelib`: for cachelib and Flask-Session. Needs ``pip install cachelib``.
- `dynamo_py.caches.flask`: for Flask-Caching. Needs ``pip install flask-caching``.
- `dynamo_py.caches.django`: for Django's ``CACHES`` setting. Needs ``pip install django``.
- `dynamo_py.caches.dogpile`: for dogpile.cache. Needs ``pip install dogpile.cache``.

Importing this package imports none of the backends.
"""

# Start with `entries`, which the backends share. `stores` opens the store, `numbers` keeps integers
# as counters, and `outages` is the circuit breaker.

from __future__ import annotations

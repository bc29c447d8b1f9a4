"""A result backend for Celery. Needs ``pip install celery``.

    app = Celery("shop", broker="amqp://localhost", backend="dynamo://127.0.0.1:7700")

Celery finds `dynamo_py.celery.backend.ResultBackend` through entry points, so you do not have to
import anything. Only that module depends on Celery.
"""

# Start with `backend`. It stores results through `results`, and tracks chords through `chords`.

from __future__ import annotations

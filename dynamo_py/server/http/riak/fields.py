"""The names of the fields (`Put.fields`) in which HTTP metadata is stored with a value.

Each sibling has its own fields. A Python client's `update` keeps them, but a put drops them.
`dynamo_py.causality.data_types` defines one more field, ``type``.
"""

from __future__ import annotations

import re

CONTENT_TYPE = "ct"
"""The field that stores the ``Content-Type`` header unchanged."""
CONTENT_TYPE_FORM = re.compile(r"[\w!#$&^.+-]+/[\w!#$&^.+-]+\s*(;.*)?")
"""Matches a valid content type."""
CONTENT_ENCODING = "ce"
"""The field that stores the ``Content-Encoding`` header unchanged."""
LINKS = "ln"
"""The field that stores the links of the ``Link`` header."""
METADATA = "m:"
"""The prefix of the fields for ``X-Riak-Meta-NAME`` headers. The lower-case NAME follows it."""
INDEX = "i:"
"""The prefix of the fields for secondary index headers, as in ``i:age_int``."""

"""Hides the secrets in a URL (its password and its query, which may be signed) from messages."""

from __future__ import annotations

import re
from urllib.parse import quote, unquote

HIDDEN = "***"
DISTINCT_CHARS_MIN = 6
"""Minimum length of a secret that is hidden wherever it occurs.

Shorter strings also occur in ordinary text. A shorter password is therefore hidden only where it is
a whole word, and a shorter query value, as in ``sp=r``, only as part of the whole query.
"""

# Users do not always escape a password, so it extends to the last "@", even past a "/" or a "?".
_PASSWORD = re.compile(r":/+[^:/]*:(.+)@", re.DOTALL)


def without_secrets(text: str, url: str) -> str:
    """Return ``text`` with the password and the query of ``url`` replaced by asterisks.

    Fragments and escaped forms of these secrets are replaced too, because libraries quote parts of
    a URL in their error messages.
    """
    secrets: set[str] = set()
    for link in (url, *re.split(r"::(?=\w+://)", url)):  # fsspec chains URLs with "::".
        # Without an "@" at the end, a failing search would take quadratic time.
        if password := _PASSWORD.search(link, 0, link.rfind("@") + 1):
            # A library may split a password at these characters, and quote only a piece.
            secrets |= {password[1], *re.split(r"[/?#@:\[\]]", password[1])}
        if query := link.partition(":/")[2].partition("?")[2]:
            values = [pair.split("=", 1)[-1] for pair in query.split("&")]
            # Add each run of letters and digits in the values.
            values += re.findall(r"[^\W_]+", unquote(" ".join(values)))
            secrets |= {query, *(each for each in values if len(each) >= DISTINCT_CHARS_MIN)}
    # A message may show a secret as it is, decoded, percent-encoded, or escaped by `repr`.
    forms = set()
    for secret in secrets:
        escaped = quote(secret, "", errors="replace")
        forms |= {secret, unquote(secret), escaped, repr(secret)[1:-1]}
    forms.discard("")
    # Replace the longest first, because hiding a fragment would break the match of the whole.
    for form in sorted(forms, key=len, reverse=True):
        if len(form) >= DISTINCT_CHARS_MIN:
            text = text.replace(form, HIDDEN)
        elif form in text:
            # `[^\W_]` is a letter or a digit, so this matches only a whole word.
            text = re.sub(rf"(?<![^\W_]){re.escape(form)}(?![^\W_])", HIDDEN, text)
    return text

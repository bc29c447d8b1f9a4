"""Keeps the passwords and signed queries of URLs out of messages."""

from __future__ import annotations

import re
from urllib.parse import quote, unquote

HIDDEN = "***"
DISTINCT_CHARS_MIN = 6
"""Shorter strings also occur in ordinary text. A shorter password is hidden only as a whole word,
and a shorter value in a query, such as ``sp=r``, only as part of the query."""

# Users do not always escape a password, so it extends to the last "@", even past a "/" or a "?".
_PASSWORD = re.compile(r":/+[^:/]*:(.+)@", re.DOTALL)
_QUERY = re.compile(r":/[^?]*\?(.+)", re.DOTALL)


def without_secrets(text: str, url: str) -> str:
    """Return ``text`` with the password and the query of ``url`` replaced by asterisks.

    Libraries quote parts of a URL in their errors, escaped or not, so parts are replaced too.
    """
    secrets: set[str] = set()
    for link in (url, *re.split(r"::(?=\w+://)", url)):  # fsspec chains URLs with "::".
        if password := _PASSWORD.search(link):
            secrets |= {password[1], *re.split(r"[/?#@:\[\]]", password[1])}
        if query := _QUERY.search(link):
            values = [pair.split("=", 1)[-1] for pair in query[1].split("&")]
            values += re.findall(r"[^\W_]+", unquote(" ".join(values)))
            secrets |= {query[1], *(each for each in values if len(each) >= DISTINCT_CHARS_MIN)}
    forms = {
        form
        for secret in secrets
        for form in (
            secret,
            unquote(secret),
            quote(secret, "", errors="replace"),
            repr(secret)[1:-1],
        )
        if form
    }
    for form in sorted(forms, key=len, reverse=True):
        if len(form) >= DISTINCT_CHARS_MIN:
            text = text.replace(form, HIDDEN)
        else:
            text = re.sub(rf"(?<![^\W_]){re.escape(form)}(?![^\W_])", HIDDEN, text)
    return text

"""Reads tables of test cases in which each letter is a node.

A row is a rule's name, facts such as ``up=abc`` or ``wiped``, and the expected result.
"""

from __future__ import annotations


def rows_of(table):
    """Return the rows, without comments and with single spaces."""
    rows = (" ".join(line.partition("#")[0].split()) for line in table.splitlines())
    return [row for row in rows if row]


class Row:
    """One parsed row. A fact that the test never reads is an error, because it may be a typo."""

    def __init__(self, text):
        self.rule, *words, self._expected = text.split()
        self._given = dict(word.partition("=")[::2] for word in words)
        self._unread = set(self._given)

    def text(self, name, default=""):
        self._unread.discard(name)
        return self._given.get(name, default)

    def flag(self, name):
        return self.text(name, None) is not None

    def number(self, name, default=0):
        return int(self.text(name, default))

    def nodes(self, name, default=""):
        return [letter.encode() for letter in self.text(name, default)]

    def check(self, result):
        assert not self._unread
        assert _shown(result) == self._expected


def _shown(result):
    """Show a truth value as "yes" or "no", nodes as their letters, and no nodes as "-"."""
    if isinstance(result, bool):
        return "yes" if result else "no"
    if isinstance(result, set | frozenset):
        result = sorted(result)
    if isinstance(result, list):
        result = b"".join(result).decode()
    return str(result) or "-"

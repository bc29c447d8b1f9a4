"""The manual describes today's product, so only the pages about upgrades name releases."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MAY_NAME_RELEASES = {
    "CHANGELOG.md",
    "docs/operate/upgrades.md",
    "docs/reference/upgrade-notes.md",
    "docs/reference/formats.md",
    "docs/reference/client-protocol.md",
    "docs/reference/node-protocol.md",
}
PAGE_PATTERNS = ("*.md", "docs/**/*.md", "gossip/*.md", "ring/*.md")

# A bare "0.5" is usually a figure, so a number counts only after words that introduce a release.
INTRODUCTION = (
    r"releases?(?: \w+){0,2}|(?:nodes?|clients?|coordinators?|messages|backups?) of"
    r"|runs?|before|since|(?:up|down)grad\w+ (?:to|from)"
)
UNIT = r" ?(?:%|[mµ]?s\b|[KMG]i?B\b)"
RELEASE = re.compile(rf"\b(?:{INTRODUCTION}) 0\.[1-9](?!\d|{UNIT})", re.I)


def named_releases(page: str) -> list[str]:
    """Return the phrases that name a release. Code blocks may quote the program's output."""
    prose = re.sub(r"^```.*?^```", "", page, flags=re.M | re.S)
    return RELEASE.findall(" ".join(prose.split()))


def test_only_the_pages_about_upgrades_name_releases():
    pages = {
        path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8")
        for pattern in PAGE_PATTERNS
        for path in ROOT.glob(pattern)
    }
    assert pages.keys() > MAY_NAME_RELEASES
    found = {name: named_releases(pages[name]) for name in sorted(pages.keys() - MAY_NAME_RELEASES)}
    assert {name: phrases for name, phrases in found.items() if phrases} == {}


@pytest.mark.parametrize(
    ("text", "phrases"),
    [
        ("Release\n0.4 ignores it.", ["Release 0.4"]),
        ("A node runs a release before 0.5.", ["release before 0.5"]),
        ("Clients of 0.3 do not queue until all nodes run 0.4.", ["Clients of 0.3", "run 0.4"]),
        ("You cannot downgrade to 0.3.", ["downgrade to 0.3"]),
        ("It releases after 0.5 s, and before 0.25 s it waits.", []),
        ("The range is 0.1 to 86400.", []),
        ("```text\nregions need release 0.4\n```", []),
    ],
)
def test_releases_are_told_from_figures(text, phrases):
    assert named_releases(text) == phrases

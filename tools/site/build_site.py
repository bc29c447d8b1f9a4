"""Build the documentation site from the repository's Markdown files: `make docs`.

MkDocs reads a single folder, but the pages are spread over the repository and link to each other
with relative paths. This script copies them into a temporary folder with the same layout, so the
same links work on GitHub and on the site. If a page links to a source file or a folder, the link
is redirected to a generated page that shows the file or lists the folder.

Usage: python tools/site/build_site.py OUTPUT_FOLDER
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import message_tables

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
PAGE_PATTERNS = ("*.md", "docs/**/*.md", "gossip/*.md", "ring/*.md", message_tables.NODE_PAGE)
IMAGE_SUFFIXES = (".png", ".svg")

CODE_OR_LINK = re.compile(
    r"^ *```.*?^ *```$|`[^`\n]*`|\]\((?P<target>[^)#:\s]+)(?:#[^)\s]*)?\)", re.MULTILINE | re.DOTALL
)
"""Matches a relative link's target. Also matches code, so that links inside code are skipped."""

NOT_SEARCHED = (
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "docs/README.md",
    "docs/reference/client-protocol.md",
    "docs/contributing/",
    "docs/design/",
    "gossip/",
    "ring/",
    "tools/",
)
"""Path prefixes of the pages that the search leaves out: the index, and pages for few users."""

SEARCH_BOOSTS = {
    "docs/develop/python-client.md": 1.3,
    "docs/learn/consistency.md": 1.1,
    "docs/operate/running-a-cluster.md": 1.1,
    "docs/develop/dask-ray-and-arrow.md": 0.8,
    "docs/reference/configuration.md": 0.8,
    "docs/learn/shopping-cart-demo.md": 0.7,
    "docs/operate/doctor.md": 0.8,
    "docs/develop/http.md": 0.8,
    "docs/operate/web-console.md": 0.8,
    "docs/operate/troubleshooting.md": 0.8,
    "docs/reference/metrics.md": 0.7,
    "docs/learn/glossary.md": 0.7,
    "docs/reference/performance.md": 0.6,
    "docs/reference/python-api.md": 0.5,
    "docs/reference/": 0.6,
}
"""Factors for the search rank of pages, by path prefix, so that guides come before reference."""

DEFINITION_MARK = "\N{WORD JOINER}"
"""An invisible mark around a name or a glossary term that starts a table row. The search index has
no tables, so search-ranking.js needs the mark to tell a definition from a mention."""

FIRST_CELL = re.compile(r"(?<=\n\| )[^|]+(?= \|)")
CODE_IN_FIRST_CELL = re.compile(r"(?<=\n\| )`[^`]+`")

PAGES_WITHOUT_SIDEBAR = ("README.md", "docs/README.md")
"""Pages that are alone in their section, so that a sidebar would list only the page itself."""


def front_matter(name: str) -> str:
    """Return the theme's settings for a page, as the YAML header that MkDocs expects."""
    boost = next((value for prefix, value in SEARCH_BOOSTS.items() if name.startswith(prefix)), 1)
    hidden = "navigation" if name in PAGES_WITHOUT_SIDEBAR else ""
    search = "exclude: true" if name.startswith(NOT_SEARCHED) else f"boost: {boost}"
    return f"---\nsearch:\n  {search}\nhide: [{hidden}]\n---\n"


def configuration(root: Path) -> str:
    """Return mkdocs.yml, with the unlisted pages of docs/reference added to its navigation."""
    text = (HERE / "mkdocs.yml").read_text(encoding="utf-8")
    names = (page.relative_to(root).as_posix() for page in root.glob("docs/reference/*.md"))
    unlisted = sorted(name for name in names if name not in text)
    return text.replace("REFERENCE_PAGES", ", ".join(unlisted))


class Collector:
    """Copies pages from the repository at ``root`` into ``folder``, with the files they link to."""

    def __init__(self, root: Path, folder: Path) -> None:
        self._root = root
        self._folder = folder

    def add_all_pages(self) -> None:
        """Copy every Markdown page of the repository."""
        for pattern in PAGE_PATTERNS:
            for page in sorted(self._root.glob(pattern)):
                self._add_page(page)

    def _add_page(self, page: Path) -> None:
        """Copy a page, with its links adjusted and its definitions marked for the search."""
        name, text = page.relative_to(self._root).as_posix(), page.read_text(encoding="utf-8")
        if name == message_tables.NODE_PAGE:  # The repository has only its introduction.
            text = message_tables.written(text, name)
        text = CODE_OR_LINK.sub(lambda match: self._follow_link(page, match), text)
        # In the glossary, each row's first cell defines a term. Elsewhere, only a name in code font
        # does.
        definition = FIRST_CELL if page.stem == "glossary" else CODE_IN_FIRST_CELL
        text = definition.sub(lambda cell: DEFINITION_MARK + cell[0] + DEFINITION_MARK, text)
        self._destination(name).write_text(front_matter(name) + text, encoding="utf-8")

    def _follow_link(self, page: Path, match: re.Match[str]) -> str:
        """Add the link's target to the site, and return the link as the site needs it."""
        if match["target"] is None:  # The match is a piece of code, and not a link.
            return match[0]
        target = (page.parent / match["target"]).resolve()
        # A broken link stays as it is, because MkDocs reports it.
        if target.suffix == ".md" or not target.exists() or not target.is_relative_to(self._root):
            return match[0]
        if target.suffix in IMAGE_SUFFIXES:
            shutil.copyfile(target, self._destination(target.relative_to(self._root).as_posix()))
            return match[0]
        source_page = self._root / self._add_source(target)
        return f"]({os.path.relpath(source_page, page.parent)})"

    def _add_source(self, path: Path) -> str:
        """Generate a page that shows a file or lists a folder, and return the page's path."""
        name = path.relative_to(self._root).as_posix()
        if path.is_dir():
            body = "\n".join(
                f"- [`{child.name}`]({Path(self._add_source(child)).name})"
                for child in sorted(path.iterdir())
                if not child.name.startswith((".", "__pycache__"))
                and child.suffix not in IMAGE_SUFFIXES
            )
        else:
            language = path.suffix.removeprefix(".") or "text"
            # Six backticks, so that a code fence inside the file does not end the block.
            body = f"``````{language}\n{path.read_text(encoding='utf-8')}\n``````"
        # MkDocs skips files whose names start with a dot.
        page = f"source/{name.replace('/', '-').removeprefix('.')}.md"
        text = f"---\nsearch:\n  exclude: true\n---\n# {name}\n\n{body}\n"
        self._destination(page).write_text(text, encoding="utf-8")
        return page

    def _destination(self, name: str) -> Path:
        path = self._folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path


def build(root: Path, output: Path) -> int:
    """Build the site of the repository at ``root`` into ``output``, and return MkDocs's status."""
    with tempfile.TemporaryDirectory() as folder:
        Collector(root.resolve(), Path(folder)).add_all_pages()
        shutil.copytree(HERE / "assets", Path(folder) / "assets")
        command = [sys.executable, "-m", "mkdocs", "build", "--config-file=-"]
        settings = {
            "SITE_PAGES": folder,
            "SITE_OUTPUT": str(output.resolve()),
            # Hide the theme's maintenance notice, which docs/design/dependencies.md discusses.
            "NO_MKDOCS_2_WARNING": "1",
        }
        return subprocess.run(
            command, input=configuration(root).encode(), env=os.environ | settings, check=False
        ).returncode


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(build(ROOT, Path(sys.argv[1])))

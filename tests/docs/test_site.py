"""The documentation site rejects broken pages, and works in a browser without a network."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest

from browser import needs_chromium, open_page

ROOT = Path(__file__).parents[2]


def load(name: str):
    """Import a module of tools/site by its path, because the standard library has a `site` too."""
    spec = importlib.util.spec_from_file_location(name, ROOT / f"tools/site/{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


build_site = load("build_site")

needs_mkdocs = pytest.mark.skipif(
    importlib.util.find_spec("mkdocs") is None, reason="`make docs` installs MkDocs"
)


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def test_links_to_source_files_lead_to_generated_pages(tmp_path):
    root, pages = tmp_path / "repository", tmp_path / "pages"
    in_code = "`[a](../deploy)`\n```text\n[b](../deploy)\n```\n"
    page = f"[all](../deploy) [`file`](../deploy/a.toml) ![ring](ring.svg) [gone](b.py)\n{in_code}"
    write(root, {"docs/A.md": page, "docs/ring.svg": "<svg/>", "deploy/a.toml": "port = 1"})

    build_site.Collector(root, pages).add_all_pages()

    assert (pages / "docs/A.md").read_text() == build_site.front_matter("docs/A.md") + (
        "[all](../source/deploy.md) [`file`](../source/deploy-a.toml.md)"
        f" ![ring](ring.svg) [gone](b.py)\n{in_code}"
    )
    assert "(deploy-a.toml.md)" in (pages / "source/deploy.md").read_text()
    assert "port = 1" in (pages / "source/deploy-a.toml.md").read_text()
    assert (pages / "docs/ring.svg").read_text() == "<svg/>"


def test_the_messages_between_nodes_are_listed_only_on_the_site(tmp_path):
    name = "tools/site/node-protocol.md"
    introduction = (ROOT / name).read_text(encoding="utf-8")
    write(tmp_path / "repository", {name: introduction})

    build_site.Collector(tmp_path / "repository", tmp_path / "pages").add_all_pages()

    assert "\n### " not in introduction
    assert "\n#### 40 ReplicaPut\n" in (tmp_path / "pages" / name).read_text(encoding="utf-8")


@pytest.mark.long
@needs_mkdocs
def test_broken_links_and_unlisted_pages_fail_the_build(tmp_path, capfd):
    root = tmp_path / "repository"
    for pattern in build_site.PAGE_PATTERNS:
        write(root, {str(page.relative_to(ROOT)): "# Title\n" for page in ROOT.glob(pattern)})
    write(root, {"docs/reference/new.md": "# Listed automatically\n"})
    assert build_site.build(root, tmp_path / "site") == 0
    page = tmp_path / "site/docs/reference/command-line.html"
    assert "Listed automatically" in page.read_text()

    links = "[a](docs/GONE.md) [b](docs/learn/glossary.md#gone) [c](tools/gone.py)"
    write(root, {"README.md": links, "docs/UNLISTED.md": "# Title\n"})
    assert build_site.build(root, tmp_path / "site") != 0
    assert "Aborted with 4 warnings" in "".join(capfd.readouterr())


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The URL of the built site. `open_page` fails if a page requests anything outside of it."""
    folder = tmp_path_factory.mktemp("site")
    assert build_site.build(ROOT, folder) == 0
    return f"{folder.as_uri()}/"


BEST_PAGES = {
    "is a read guaranteed to see a write?": "consistency",
    "batch write": "python-client",
    "what is a ballot?": "glossary",
    "upgraded": "upgrades",  # a stem
    "k8s": "deployment",  # a synonym
    "transac": "transactions",
    "trasnaction": "transactions",
    "forget_after_s": "configuration",
    "forget_af": "configuration",
}


@pytest.mark.long
@needs_mkdocs
@needs_chromium
def test_the_search_answers_questions_when_the_site_is_opened_from_disk(site):
    hits = load("search_site").hits
    with open_page(site) as page:
        page.goto("index.html")
        page.locator(".md-search__input").press_sequentially("production ready")
        page.locator(".md-search-result__item a[href*='feature-maturity']").first.wait_for()
        assert {query: Path(hits(page, query)[0]).stem for query in BEST_PAGES} == BEST_PAGES
        internals = ("design/", "-protocol", "CHANGELOG", "source/")
        assert not [hit for hit in hits(page, "ballot") for name in internals if name in hit]
        assert hits(page, "zzzzzz") == hits(page, "(*") == []


@pytest.mark.long
@needs_mkdocs
@needs_chromium
def test_the_tables_of_settings_fit_on_a_phone(site):
    with open_page(site, width=375) as page:
        page.goto("docs/reference/configuration.html")
        edges = "cells => cells.map(cell => cell.getBoundingClientRect().right)"
        assert max(page.locator("td").evaluate_all(edges)) <= 375

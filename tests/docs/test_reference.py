"""The reference pages name all that there is: errors, commands, options and settings."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import command_reference
import dynamo_py
import metric_reference
import setting_tables
from dyn_cli.framework.failures import ExitStatus
from dyn_cli.main import cli
from dynamo_py import errors
from dynamo_py.client.properties import BucketProperties

ROOT = Path(__file__).parents[2]
PAGES = [
    path
    for path in sorted(ROOT.rglob("*.md"))
    if not any(part.startswith(".") for part in path.relative_to(ROOT).parts)
]


def text_of(page: str) -> str:
    return (ROOT / "docs" / page).read_text(encoding="utf-8")


def chapter(text: str, title: str) -> str:
    """What stands under a heading, up to the next one of its level."""
    level = title.split()[0]
    found = re.search(rf"^{re.escape(title)}$(.*?)(?=^#{{1,{len(level)}}} |\Z)", text, re.M | re.S)
    assert found is not None, f"no heading {title!r}"
    return found[1]


def rows(text: str) -> list[list[str]]:
    """The cells of each table's rows, without heads."""
    lines = [line for line in text.splitlines() if line.startswith("| `")]
    return [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]


# --- The Python client ----------------------------------------------------------------------------


def test_the_page_on_python_says_of_each_error_whether_it_is_retryable():
    said = {}
    for row in rows(text_of("reference/errors.md")):
        for name in re.findall(r"`(\w+)`", row[0]):
            if issubclass(getattr(errors, name, Exception), errors.DynamoError):
                said.setdefault(name, row[1] == "yes")
    exported = {name for name in dynamo_py.__all__ if hasattr(errors, name)}
    assert said == {name: getattr(errors, name).retryable for name in exported - {"DynamoError"}}


# --- Commands and metrics -------------------------------------------------------------------------


def commands(group: click.Group, path: str = "") -> Iterator[tuple[str, click.Command]]:
    """Each command that does something, by what is typed for it."""
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from commands(command, f"{path}{name} ")
        else:
            yield path + name, command


@pytest.mark.parametrize("generator", [command_reference, metric_reference])
def test_a_generated_page_is_up_to_date(generator):
    page = generator.TARGET.read_text(encoding="utf-8")
    assert generator.written() == page, f"run python tools/{generator.__name__}.py"


def test_each_command_has_its_section_with_its_options():
    sections = text_of("reference/commands.md").split("\n### ")
    shared = text_of("reference/command-line.md")
    for path, command in commands(cli):
        (section,) = (each for each in sections if re.match(rf"{path}\s", each))
        options = {each.opts[0] for each in command.params if isinstance(each, click.Option)}
        common = options & {each.opts[0] for each in cli.params}
        assert [name for name in options - common if name not in section] == [], path
        assert [name for name in common if name not in shared] == [], path


def test_the_tour_runs_each_command():
    tour = (ROOT / "tests/docs/command_tour.md").read_text(encoding="utf-8")
    for path, _ in commands(cli):
        assert re.search(rf"^(?!#).*dyn-cli( --node \S+)? {path}\b", tour, re.M), path


def test_each_exit_status_stands_there():
    said = re.findall(r"^\| ([\d, ]+) \|", text_of("reference/command-line.md"), re.M)
    assert sorted(int(number) for row in said for number in row.split(",")) == sorted(ExitStatus)


# --- configuration.md -----------------------------------------------------------------------------


def test_the_tables_of_settings_are_written_from_their_fields():
    page = text_of("reference/configuration.md")
    assert setting_tables.written(page) == page, "run python tools/setting_tables.py"


def test_a_setting_without_a_row_gets_one_below_the_field_before_it():
    page = text_of("reference/configuration.md")
    without = re.sub(r"^\| `http.read_only` .*\n", "| `http.gone` | |\n", page, flags=re.M)
    assert "http.read_only" not in without
    rows_then = [row[0] for row in rows(setting_tables.written(without))]
    at = rows_then.index("`http.writable`")
    assert rows_then[at + 1] == "`http.read_only`"
    assert "`http.gone`" not in rows_then


def test_each_property_of_a_bucket_has_its_row():
    text = chapter(text_of("reference/configuration.md"), "## Buckets")
    said = [name for row in rows(text) for name in re.findall(r"`(\w+)`", row[0])]
    assert sorted(said) == sorted(inspect.signature(BucketProperties).parameters)


# --- troubleshooting.md ---------------------------------------------------------------------------


def test_each_message_that_a_symptom_quotes_is_one_of_the_program():
    titles = re.findall(r"^### (.+)$", text_of("operate/troubleshooting.md"), re.M)
    quoted = {quote for title in titles for quote in title.split("`")[1::2] if " " in quote}
    source = "".join(
        path.read_text(encoding="utf-8") for path in (ROOT / "dynamo_py").rglob("*.py")
    )
    joined = re.sub(r'"\s+f?"', "", source)  # A long text is several literals, one after the other.
    assert quoted
    assert not {quote for quote in quoted if quote not in joined}


# --- all pages ------------------------------------------------------------------------------------


def guides() -> list[str]:
    """The paths of the pages for users, relative to docs/."""
    folders = ("learn", "develop", "operate")
    return [f"{each}/{page.name}" for each in folders for page in ROOT.glob(f"docs/{each}/*.md")]


def linked_pages(index: str) -> set[Path]:
    folder = (ROOT / "docs" / index).parent
    targets = re.findall(r"\]\(([^)#]+\.md)", text_of(index))
    return {(folder / target).resolve() for target in targets}


def test_the_index_lists_every_page():
    pages = {page.resolve() for page in ROOT.glob("docs/*/**/*.md")}
    notes = {page for page in pages if page.parent.name == "design" and page.name != "README.md"}
    assert pages - notes - linked_pages("README.md") == set()
    # The design notes have their own index.
    assert notes - linked_pages("design/README.md") == set()


def test_the_index_is_the_only_page_outside_a_folder():
    assert [page.name for page in ROOT.glob("docs/*.md")] == ["README.md"]


def test_pages_have_lower_case_names():
    names = {page.name for page in ROOT.glob("docs/**/*.md")} - {"README.md"}
    assert [name for name in names if not re.fullmatch(r"[a-z0-9-]+\.md", name)] == []


def test_the_limits_of_a_guide_are_its_last_section():
    for name in guides():
        titles = re.findall(r"^## (.+)$", text_of(name), re.M)
        assert "Limits" not in titles[:-1], name


def anchors(page: Path) -> set[str]:
    """The places of a page that a link may lead to."""
    titles = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.M)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.slow
def test_each_link_leads_somewhere():
    broken = []
    for page in PAGES:
        for link in re.findall(r"\]\((?!https?:)([^)\s]*)\)", page.read_text(encoding="utf-8")):
            path, _, anchor = link.partition("#")
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append((page.name, link))
    assert broken == []

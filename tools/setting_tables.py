"""Generates the tables in docs/reference/configuration.md from the fields in `dynamo_py.config`.

    python tools/setting_tables.py

Existing rows keep their positions. A new setting is inserted below the row of the preceding field.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from msgspec import NODEFAULT

from dyn_cli.node.setting_options import explanations
from dynamo_py.config import SETTINGS
from dynamo_py.runtime.setting_values import Setting, choices_of
from dynamo_py.runtime.setting_values import written as as_in_toml

TARGET = Path(__file__).resolve().parent.parent / "docs/reference/configuration.md"
ROW = re.compile(r"^\| `([\w.]+)` \|.*\n", re.M)


def written(page: str) -> str:
    """Return the text of the page with an up-to-date row for each setting."""
    # The tables from this heading on describe bucket properties, and are left as they are.
    node_part, buckets_heading, bucket_part = page.partition("\n## Buckets\n")
    texts = explanations()
    # The new text for each existing row: that row, followed by the rows of any new settings.
    replacements = dict.fromkeys(ROW.findall(node_part), "")
    # A new setting that precedes all existing ones goes below the first row.
    last_existing = next(iter(replacements))
    for name, setting in SETTINGS.items():
        if name in replacements:
            last_existing = name
        cells = " | ".join(_cells(setting))
        replacements[last_existing] += f"| `{name}` | {cells} | {texts[name]} |\n"
    node_part = ROW.sub(lambda row: replacements[row[1]], node_part).replace("|  |", "| |")
    return node_part + buckets_heading + bucket_part


def _cells(setting: Setting) -> Iterator[str]:
    """Yield the cells for a setting's option, default and range, and for when it can change."""
    is_switch = isinstance(setting.default, bool)
    words = ("true", "false") if is_switch else choices_of(setting.type)
    yield f"`{setting.option}`" if setting.option else ""
    default = "required" if setting.default is NODEFAULT else as_in_toml(setting.default)
    yield default if default in ("required", "none") else f"`{default}`"
    # The allowed values are either a list of words, or a numeric range.
    yield ", ".join(f"`{word}`" for word in words) or str(setting.range or "")
    yield setting.change.when


if __name__ == "__main__":
    TARGET.write_text(written(TARGET.read_text(encoding="utf-8")), encoding="utf-8")

#!/usr/bin/env python3
"""Checks the links between the Markdown pages, and that the index lists every page of the manual."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
INDEX = ROOT / "docs/README.md"
MANUAL = sorted(ROOT.glob("docs/*/*.md"))


def prose(page: Path) -> str:
    """The page with its code blocks emptied, so that line numbers stay."""
    return re.sub(r"^```.*?^```", lambda it: "\n" * it[0].count("\n"), page.read_text(), flags=re.M | re.S)


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", prose(page), flags=re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def links(page: Path) -> Iterator[tuple[int, Path, str]]:
    """The line, file and anchor of each link inside the repository."""
    for number, line in enumerate(prose(page).splitlines(), 1):
        for target in re.findall(r"\]\(([^)\s]+)\)", line):
            if "://" not in target:
                path, _, anchor = target.partition("#")
                yield number, (page.parent / path).resolve() if path else page, anchor


def problems() -> Iterator[str]:
    for page in [*sorted(ROOT.glob("*.md")), INDEX, *MANUAL]:
        for number, target, anchor in links(page):
            if not target.exists():
                yield f"{page.relative_to(ROOT)}:{number}: {target.name} does not exist"
            elif anchor and anchor not in anchors(target):
                yield f"{page.relative_to(ROOT)}:{number}: {target.name} has no heading #{anchor}"
    listed = {target for _, target, _ in links(INDEX)}
    yield from (f"docs/README.md does not list {page.relative_to(ROOT)}" for page in MANUAL if page not in listed)


if __name__ == "__main__":
    sys.exit("\n".join(problems()) or 0)

"""Gathers the manual and all that it links to into a folder for mdBook. Run it in the root of the repository.

Pages and images keep their paths, so the links between them stay as they are. Any other file or folder becomes a page
under `source`. Broken links are left for `check_links.py`, which sees the anchors that a browser sees.
"""

import os
import re
import sys
from dataclasses import dataclass, field
from pathlib import Path

INDEX = Path("docs/README.md")
HOME = Path("README.md")
IMAGES = {".png", ".svg"}
SUBFOLDER_ENTRIES_MAX = 3
# Code matches first, so that `calls[0](x)` is not taken for a link.
CODE_OR_LINK = re.compile(r"(?P<ticks>`+).+?(?P=ticks)|\]\((?P<path>[^):#\s]+)(?=[#)])", re.DOTALL)
HEADING_OR_CODE = re.compile(r"(?P<heading>^#+ [^\n]+)|(?P<ticks>`+).+?(?P=ticks)", re.DOTALL | re.MULTILINE)


@dataclass
class Entry:
    """A line of the navigation. A group has no page."""

    title: str
    page: Path | None
    children: list["Entry"] = field(default_factory=list)

    def lines(self) -> list[str]:
        nested = [f"  {line}" for child in self.children for line in child.lines()]
        return [f"- [{self.title}]({self.page or ''})", *nested]


def resolve(page: Path, link: str) -> Path:
    return Path(os.path.normpath(page.parent / link))


def targets(page: Path, text: str) -> list[Path]:
    """The existing files and folders of the repository to which `text`, a part of `page`, links."""
    paths = [resolve(page, match["path"]) for match in CODE_OR_LINK.finditer(text) if match["path"]]
    return [path for path in paths if path.exists() and path.resolve().is_relative_to(Path.cwd())]


def place(path: Path) -> Path:
    """Where the book has this file or folder."""
    if path.suffix == ".md" or path.suffix in IMAGES:
        return path
    return Path("source", f"{path}.md")


def title(page: Path) -> str:
    heading = re.search(r"^# (.+)", page.read_text(), re.MULTILINE)
    if not heading:
        sys.exit(f"{page} has no title; begin it with a heading")
    return heading[1]


def listing(folder: Path) -> str:
    """Links to the folder's text files. It only names large subfolders, which would bring in whole crates."""
    lines = []
    for child in sorted(folder.iterdir()):
        if child.name.startswith(".") or child.name == "__pycache__":
            continue
        if child.is_dir() and len(list(child.rglob("*"))) > SUBFOLDER_ENTRIES_MAX:
            lines.append(f"- `{child.name}/`, in the repository\n")
        elif child.is_dir() or b"\0" not in child.read_bytes():
            lines.append(f"- [`{child.name}`]({folder.name}/{child.name})\n")
    return "".join(lines)


def markdown(path: Path) -> str:
    """A page as it is, a folder as a list, or another file as a block of code."""
    if path.is_dir():
        return f"# `{path}`\n\n{listing(path)}"
    if path.suffix == ".md":
        return add_search_words(path.read_text())

    # The file's comments may have fences of their own.
    fence = "`" * 8
    return f"# `{path}`\n\n{fence}{path.suffix[1:] or 'text'}\n{path.read_text()}\n{fence}\n"


def relink(page: Path, text: str) -> str:
    """Points the links in `text` to their places in the book."""

    def replace(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        return "](" + os.path.relpath(place(resolve(page, match["path"])), place(page).parent)

    return CODE_OR_LINK.sub(replace, text)


def add_search_words(text: str) -> str:
    """Lets a search for `put` find `Objects.put` and `put(key)`, because mdBook splits only at spaces and hyphens."""

    def replace(match: re.Match[str]) -> str:
        if match["heading"]:
            # Words inside the heading would change its anchor.
            return f"{match[0]}\n\n{hidden_names(match[0])}\n"
        if match["ticks"] == "`":
            return match[0] + hidden_names(match[0])
        return match[0]

    return HEADING_OR_CODE.sub(replace, text)


def hidden_names(code: str) -> str:
    """The names that follow a dot or `::`, or are called, as text that only the search sees."""
    names = re.findall(r"(?:\w\.|::)([A-Za-z]\w+)\b(?![.:])|(\w+)\(\w", code)
    return "".join(f"<span hidden> {member or called} </span>" for member, called in names)


def gather(book: Path) -> set[Path]:
    """Writes all that links lead to from the first pages, and returns its paths in the repository."""
    found = {HOME, INDEX}
    pending = list(found)
    while pending:
        path = pending.pop()
        copy = book / place(path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in IMAGES:
            copy.write_bytes(path.read_bytes())
            continue

        text = markdown(path)
        copy.write_text(relink(path, text))
        new = set(targets(path, text)) - found
        found |= new
        pending += new
    return found


def take(paths: list[Path], unlisted: set[Path]) -> list[Entry]:
    """Removes these pages from `unlisted`, and returns their entries, because mdBook takes each page only once."""
    entries = []
    for path in paths:
        if path in unlisted:
            unlisted.remove(path)
            entries.append(Entry(title(path), path))

    # The README of a folder lists its remaining pages, such as the decision records.
    for entry in entries:
        if entry.page and entry.page.name == "README.md":
            linked = targets(entry.page, entry.page.read_text())
            entry.children = take(sorted(path for path in linked if path.parent == entry.page.parent), unlisted)
    return entries


def navigation(found: set[Path]) -> str:
    """Derives SUMMARY.md from the index: a heading is a part, and an item with a bold label is a group."""
    pages = {path for path in found if path.suffix == ".md"} | set(INDEX.parent.rglob("*.md"))
    unlisted = pages - {HOME, INDEX}
    lines = [f"[{title(page)}]({page})\n" for page in (HOME, INDEX)]
    for section in INDEX.read_text().split("\n## ")[1:]:
        lines.append(f"\n# {section.splitlines()[0]}\n")
        for item in section.split("\n- ")[1:]:
            entries = take(targets(INDEX, item), unlisted)
            if label := re.match(r"\*\*(.+?):\*\*", item):
                entries = [Entry(label[1], None, entries)]
            lines += [line for entry in entries for line in entry.lines()]
    if unlisted:
        sys.exit(f"add these pages to {INDEX}: {', '.join(map(str, sorted(unlisted)))}")

    # mdBook renders only the pages that its navigation has.
    sources = [Entry(f"`{path}`", place(path)) for path in sorted(found) if place(path) != path]
    return "\n".join([*lines, *Entry("Linked source files", None, sources).lines(), ""])


def main() -> None:
    book = Path(sys.argv[1])
    found = gather(book)
    (book / "SUMMARY.md").write_text(navigation(found))


if __name__ == "__main__":
    main()

"""Checks that every link and anchor of a built site leads somewhere, and that no page embeds a file of another host."""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        if anchor := attributes.get("id"):
            self.anchors.add(anchor)

        link = attributes.get("href") or attributes.get("src")
        if not link or tag == "base":
            return
        # A reader may follow a link to another site, but images, scripts and styles must be in this one.
        if tag != "a" or not urlsplit(link).scheme:
            self.links.add(link)


def fault(site: Path, pages: dict[Path, Page], path: Path, link: str) -> str | None:
    url = urlsplit(link)
    if url.netloc:
        return "it needs the network"

    target = (path.parent / unquote(url.path)).resolve() if url.path else path
    if not target.is_relative_to(site) or not target.is_file():
        return "no such file"
    if url.fragment and (target not in pages or unquote(url.fragment) not in pages[target].anchors):
        return "no such anchor"
    return None


def main() -> None:
    site = Path(sys.argv[1]).resolve()
    pages = {path: Page(path) for path in sorted(site.rglob("*.html"))}

    broken = []
    for path, page in pages.items():
        for link in sorted(page.links):
            if reason := fault(site, pages, path, link):
                broken.append(f"{path.relative_to(site)}: broken link {link}: {reason}")
    if broken:
        sys.exit("\n".join(broken))
    print(f"Checked the links of {len(pages)} pages.")


if __name__ == "__main__":
    main()

"""The generated reference of the package. With `QUARRY_WRITE_DOCS` set, the first test writes it."""

import os
import re
from collections import Counter
from pathlib import Path

import pytest
from griffe import Module

from api_reference import UPDATE, UndocumentedError, anchor, load, render

PAGE = Path(__file__).parents[3] / "docs/reference/python-api.md"


@pytest.fixture(scope="module")
def package() -> Module:
    return load(Path(__file__).parents[1])


def test_the_reference_matches_the_source(package: Module) -> None:
    page = render(package)
    if "QUARRY_WRITE_DOCS" in os.environ:
        PAGE.write_text(page, encoding="utf-8")
    assert PAGE.read_text(encoding="utf-8").splitlines() == page.splitlines(), f"the page is outdated: run {UPDATE}"


def test_every_exported_name_has_an_anchor_of_its_own(package: Module) -> None:
    anchors = Counter(map(anchor, re.findall("^#+ (.*)", render(package), re.MULTILINE)))
    assert [name for name in [*package.exports, *package["blocks"].exports] if anchor(name) not in anchors] == []
    assert [name for name, count in anchors.items() if count > 1] == []


def test_optional_arguments_and_fields_are_marked(package: Module) -> None:
    page = render(package)
    assert "def namespace(name: str, *, timeout: float | None = None)" in page
    assert "window_bytes: NotRequired[int]" in page


@pytest.mark.parametrize(
    "path",
    [
        "blocks",
        "blocks.SETTINGS",
        "blocks.Outcome.ok",
        "prometheus.export",
        "huggingface.QuarryCallback",
        "_namespace.put",
        "_pin._Base.release",
        "_cluster.client.AsyncClient.close",
    ],
)
def test_a_public_name_without_a_docstring_is_refused(
    package: Module, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(package[path], "docstring", None)
    with pytest.raises(UndocumentedError, match=f"{path} has no docstring"):
        render(package)

"""The files that depend on the results. In a page, two HTML comments with its name enclose each generated block."""

from pathlib import Path

from . import charts, summary, tables
from .results import FiguresError, Results

FOLDER = "docs/performance"
# The results of each run. A table takes its figures from only one of them.
RESULTS = {"short": f"{FOLDER}/short-run.json", "long": f"{FOLDER}/results.json"}


def load_runs(root: Path) -> dict[str, Results]:
    return {run: Results.load(root / file) for run, file in RESULTS.items()}


def generate(root: Path, runs: dict[str, Results]) -> dict[str, str]:
    """Returns the text of each file by its path."""
    figures = runs["long"].figures | runs["short"].figures
    described = {f"{run}-run": _describe(results) for run, results in runs.items()}
    pages = {
        "README.md": {"figures": summary.headlines(figures)},
        "docs/performance.md": {"summary": summary.overview(figures)},
        f"{FOLDER}/tables.md": described | tables.all_tables(figures),
    }

    files = {f"{FOLDER}/{name}.svg": text for name, text in charts.all_charts(figures).items()}
    for path, blocks in pages.items():
        files[path] = (root / path).read_text()
        for name, block in blocks.items():
            files[path] = replace_block(files[path], name, block)
    return files


def replace_block(page: str, name: str, block: str) -> str:
    begin, end = f"<!-- begin {name} -->", f"<!-- end {name} -->"
    before, _, rest = page.partition(begin)
    _, has_end, after = rest.partition(end)
    if not has_end:
        raise FiguresError(f"a page lacks {begin} or {end}: add them, and run `cargo xtask figures --render`")
    return f"{before}{begin}\n\n{block.strip()}\n\n{end}{after}"


def _describe(results: Results) -> str:
    if not (setup := results.setup):
        return "No run has been recorded."
    days = sorted({part.started.partition("T")[0] for part in results.parts.values()})
    lines = [
        f"- Run: `{setup.command}` on {' and '.join(days)}.",
        f"- Build: {setup.build}.",
        f"- Machine: {setup.processors}, {setup.system}. {results.note}".rstrip(),
        f"- Other software: {setup.software}.",
    ]
    return "\n".join(lines)

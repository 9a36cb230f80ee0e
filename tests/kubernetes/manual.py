"""The manual's own commands, and the copy of deploy/ that they run on."""

import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from commands import REPOSITORY, sh

RELEASED_COMMIT = "b4d83a93"


@dataclass(frozen=True)
class Page:
    path: Path

    def commands(self, heading: str) -> str:
        """Returns the first block of shell commands in a section."""
        sections = re.split(r"^##+ ", self.path.read_text(), flags=re.MULTILINE)
        for section in sections:
            if section.startswith(f"{heading}\n") and (block := re.search(r"```sh\n(.*?)```", section, re.DOTALL)):
                return block[1]
        raise LookupError(f"{self.path} has no commands under {heading!r}")

    def follow(self, heading: str, changes: dict[str, str] | None = None) -> str:
        """Runs a section's commands, with the changes that a reader would make, and returns their output."""
        commands = self.commands(heading)
        for old, new in (changes or {}).items():
            assert old in commands, f"the commands under {heading!r} lack {old!r}"
            commands = commands.replace(old, new)
        admin_function = UPKEEP.commands("Run commands").splitlines()[0]
        return sh(f"{admin_function}\n{commands}")


GUIDE = Page(REPOSITORY / "docs/operate/kubernetes.md")
UPKEEP = Page(REPOSITORY / "docs/operate/kubernetes-upkeep.md")
REFERENCE = Page(REPOSITORY / "docs/reference/kubernetes.md")


def copy_deploy(folder: Path) -> None:
    # `files` would have the keys of a developer's own cluster.
    shutil.copytree(
        REPOSITORY / "deploy", folder / "deploy", dirs_exist_ok=True, ignore=shutil.ignore_patterns("files")
    )
    # The stand-in needs neither vLLM's GPU nor its processors.
    edit(folder / "deploy/kubernetes/engines/vllm.yaml", r"(requests|limits): \{.*", r"\1: {}")


def copy_released_deploy() -> None:
    sh(f"rm -r deploy; git -C {REPOSITORY} archive {RELEASED_COMMIT} deploy | tar -x")


def edit(file: Path | str, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, Path(file).read_text())
    assert count, f"{file} lacks {pattern!r}"
    Path(file).write_text(text)

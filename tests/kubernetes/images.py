"""Builds the images that each machine loads, because none can reach a registry."""

import hashlib
import os
import tempfile
import tomllib
from dataclasses import dataclass
from pathlib import Path

from commands import REPOSITORY, sh
from machine import PAUSE_IMAGE

VERSION = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
SERIES, PATCH = VERSION.rsplit(".", 1)
NEXT_VERSION = f"{SERIES}.{int(PATCH) + 1}"

QUARRY = f"localhost/quarry:{VERSION}"
# The same programs, as the target of an upgrade.
NEXT = f"localhost/quarry:{NEXT_VERSION}"
RELEASED = "localhost/quarry:0.5.0"
# Its command `vllm` is the stand-in.
ENGINE = f"localhost/quarry-vllm:{VERSION}"
STAND_IN = Path(__file__).with_name("vllm_stand_in.py")


def debian(cache: Path) -> Path:
    """Returns the archive of a root with the packages of all images. Only this step needs the network."""
    archive = cache / "base.tar"
    if not archive.exists():
        packages = "passwd,ca-certificates,ibverbs-providers,librdmacm1,python3"
        unused = " ".join(f"'--dpkgopt=path-exclude=/usr/share/{name}/*'" for name in ("doc", "locale"))
        sh(f"mmdebstrap --variant=essential --include={packages} {unused} bookworm {cache}/unfinished.tar")
        (cache / "unfinished.tar").rename(archive)
    return archive


@dataclass(frozen=True)
class Contents:
    binaries: Path
    released_binaries: Path | None
    libfabric: Path
    python_package: Path

    def archive(self, cache: Path) -> Path:
        """Returns one archive of all images, and builds it unless `cache` has it. Runs in the sandbox."""
        archive = cache / f"images-{self._fingerprint()}.tar"
        if archive.exists():
            return archive
        for outdated in cache.glob("images-*.tar"):
            outdated.unlink()

        with tempfile.TemporaryDirectory(dir=cache) as name:
            work = Path(name)
            _keep_buildah_in(work)
            for image in self._build(work, debian(cache)):
                sh(f"buildah push --compression-format zstd --compression-level 1 {image} oci:{work}/layout:{image}")
            sh(f"tar -cf {work}/images.tar -C {work}/layout .; mv {work}/images.tar {archive}")
        return archive

    def _fingerprint(self) -> str:
        files = [Path(__file__), STAND_IN, *(REPOSITORY / "deploy/container").iterdir(), *self.libfabric.iterdir()]
        files += [*self.python_package.rglob("*.py"), *self.python_package.glob("*.so")]
        for folder in filter(None, (self.binaries, self.released_binaries)):
            files += [folder / "quarry", folder / "raft-admin"]
        return hashlib.sha256(repr(sorted((file, file.stat().st_mtime) for file in files)).encode()).hexdigest()[:16]

    def _build(self, work: Path, base: Path) -> list[str]:
        sh(f"""
            buildah from --name pause scratch
            buildah copy pause "$(command -v catatonit)" /catatonit
            buildah config --entrypoint '["/catatonit", "-P"]' pause
            buildah commit pause {PAUSE_IMAGE}

            buildah from --name debian scratch
            buildah add debian {base} /
            buildah commit debian localhost/debian

            buildah from --name engine localhost/debian
            buildah copy engine {self.python_package} /usr/lib/python3/dist-packages/quarry_store
            buildah copy engine {self.libfabric} /usr/lib/quarry
            buildah copy --chmod 755 engine {STAND_IN} /usr/bin/vllm
            buildah config --user 1000 --env PATH=/usr/bin --env QUARRY_LIBFABRIC=/usr/lib/quarry engine
            buildah commit engine {ENGINE}
        """)
        self._build_quarry(work, self.binaries, QUARRY)
        sh(f"buildah tag {QUARRY} {NEXT}")
        images = [PAUSE_IMAGE, ENGINE, QUARRY, NEXT]
        if self.released_binaries:
            self._build_quarry(work, self.released_binaries, RELEASED)
            images.append(RELEASED)
        return images

    def _build_quarry(self, work: Path, binaries: Path, image: str) -> None:
        """Runs the users' script on a folder that is laid out like a release."""
        sh(f"""
            mkdir -p {work}/release/{{bin,lib/quarry}}
            cp {self.libfabric}/* {work}/release/lib/quarry
            for program in quarry raft-admin; do strip -o {work}/release/bin/$program {binaries}/$program; done
            export CONTAINERS=buildah BASE=localhost/debian BINARIES={work}/release/bin
            {REPOSITORY}/deploy/container/build {image}
        """)


def _keep_buildah_in(work: Path) -> None:
    (work / "storage.conf").write_text(f"""
        [storage]
        driver = "overlay"
        graphroot = "{work}/storage"
        runroot = "/run/buildah"
        options.overlay.skip_mount_home = "true"
    """)
    os.environ.update(CONTAINERS_STORAGE_CONF=f"{work}/storage.conf", BUILDAH_ISOLATION="chroot")
    # It keeps a cache there, wherever its storage is.
    sh("mount -t tmpfs buildah /var/lib")

# Makes and tries the files of a release, and keeps them as artifacts. It publishes nothing.
# This workflow has never run: only actionlint has checked it.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  files:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    container:
      image: debian:12
      # The files are tried in a chroot with its own mounts and network.
      options: --privileged --init
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends bzip2 ca-certificates git
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && tools/setup mmdebstrap
      - run: PATH="$HOME/.cargo/bin:$PATH" cargo xtask dist --test
      - uses: actions/upload-artifact@v4
        with:
          name: quarry-${{ matrix.architecture }}
          path: target/release-files
          if-no-files-found: error

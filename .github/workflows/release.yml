# A tag builds a draft release, and publishing the draft pushes its image. A manual run only builds.
# See "Release" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]
  release:
    types: [published]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  packages:
    if: github.event_name != 'release'
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag is the version in Cargo.toml
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: make deb rpm LAB=1
      - name: Pack the programs for `make demo ATM_PROGRAMS=DIR`
        run: >-
          tar -czf "target/packages/atm-programs_${{ matrix.arch }}.tar.gz"
          -C target/*-linux-gnu/release atmd atmctl atm-agent lab
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.arch }}
          path: target/packages/
          if-no-files-found: error

  image:
    needs: packages
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: packages-${{ matrix.arch }}
          path: target/packages
      - name: Build the image, and run its programs
        shell: bash
        env:
          ARCH: ${{ matrix.arch }}
        run: |
          podman build --tag atm --file packaging/container/Containerfile target/packages
          podman run --rm --entrypoint atmctl --interactive atm config check - \
            < docs/examples/three-atms.conf
          version=$(podman run --rm atm --version)
          podman save atm | gzip > "atm-image_${version#* }_$ARCH.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.arch }}
          path: atm-image_*.tar.gz
          if-no-files-found: error

  draft:
    if: github.event_name == 'push'
    needs: image
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - name: Attach the files and their checksums to a draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          # GitHub would rename a file with a tilde, and the checksums would not find it.
          for file in atm*~*; do [ ! -e "$file" ] || mv "$file" "${file//\~/.}"; done
          sha256sum atm* > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --title "ATM ${GITHUB_REF_NAME#v}" --notes "See CHANGELOG.md." atm* SHA256SUMS

  registry:
    if: github.event_name == 'release'
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
    steps:
      - name: Push the images of the release under one name
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release download "$GITHUB_REF_NAME" --pattern 'atm-image_*' --pattern SHA256SUMS
          sha256sum --check --ignore-missing SHA256SUMS
          podman manifest create release
          for file in atm-image_*.tar.gz; do
            gunzip "$file"
            podman manifest add release "docker-archive:${file%.gz}"
          done
          echo "$GH_TOKEN" | podman login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          podman manifest push --all release "docker://ghcr.io/${GH_REPO,,}:${GITHUB_REF_NAME#v}"

# Builds and tests the files for each platform, and attaches them to a draft release. It publishes nothing.
# A manual start is a rehearsal: it keeps the files as artefacts of the run, and creates no release.
# There is no build cache, so the files depend only on the commit.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15-intel, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        if: github.event_name == 'push'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: ./.github/actions/rust
      - run: cargo xtask test --stage artefacts
      - name: Try the Dockerfile
        if: runner.os == 'Linux'
        run: |
          docker build --tag mesh --file Dockerfile target/dist
          docker run --rm mesh demo
          docker run --rm --entrypoint nats-server mesh --version
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: target/dist

  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: platforms
      - name: Collect the files
        # Every platform packs the same TypeScript client, and has checksums of only its own files.
        run: |
          mkdir dist && cd dist
          for platform in ../platforms/*; do cp "$platform"/mesh* .; done
          sha256sum mesh* > SHA256SUMS
      - if: github.event_name == 'push'
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "mesh $GITHUB_REF_NAME" --notes "" dist/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}

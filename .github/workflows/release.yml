name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: write

jobs:
  clients:
    name: client for ${{ matrix.system }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    permissions:
      contents: read
    strategy:
      matrix:
        include:
          # The oldest runner, because a program needs the glibc that it was linked with.
          - { system: linux-x86_64, runner: ubuntu-22.04, target: x86_64-unknown-linux-gnu }
          - { system: macos-arm64, runner: macos-15, target: aarch64-apple-darwin }
          - { system: windows-x86_64, runner: windows-2025, target: x86_64-pc-windows-msvc, suffix: .exe }
    defaults:
      run:
        shell: bash
    env:
      CARGO_PROFILE_RELEASE_STRIP: symbols
      # Windows does not come with Visual C++'s runtime.
      CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUSTFLAGS: -C target-feature=+crt-static
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: cargo build --release --locked --package oast-client --target ${{ matrix.target }}
      - name: Try it, and pack it under the name oast
        run: |
          cp target/${{ matrix.target }}/release/oast-client${{ matrix.suffix }} oast${{ matrix.suffix }}
          ./oast validate examples/web/farm.yaml
          tar -czf oast-client-${{ matrix.system }}.tar.gz oast${{ matrix.suffix }} LICENSE
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.system }}
          path: oast-client-*.tar.gz

  packages:
    needs: clients
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag names the version in Cargo.toml
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: ./.github/actions/prepare
      - run: docker exec machine sh -c 'apt-get update && apt-get install --yes mmdebstrap umoci'
      - run: docker exec machine cargo xtask dist --image
      - uses: actions/download-artifact@v4
        with:
          path: clients
          merge-multiple: true
      - name: Add the clients to the packages
        run: |
          docker exec machine sh -c 'cp clients/* target/packages'
          docker exec machine sh -c 'cd target/packages && sha256sum oast-client-* >>SHA256SUMS'
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." target/packages/*

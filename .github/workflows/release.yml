# For a tag such as v0.2.0, builds the static binary, the packages and the image for each architecture, and attaches
# them to a draft release. See "Make a release" in deploy/README.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/ci.yml

  build:
    # The packaging scripts run the binary, so each architecture builds on a runner of its own.
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      OUT: target/artifacts
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          rustup toolchain install 1.95 --profile minimal
          rustup default 1.95
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends rpm
      - name: Build the binary
        run: deploy/static
      - name: Check that the tag matches the version
        run: target/static/corelane -V | awk '{ print "v" $2 }' | diff - <(echo "$GITHUB_REF_NAME")
      - name: Build the packages and the image
        env:
          CORELANE_BIN: target/static/corelane
        run: |
          deploy/packages/build
          deploy/container/build "corelane:${GITHUB_REF_NAME#v}"
      - name: Test the image
        run: deploy/tests/image "corelane:${GITHUB_REF_NAME#v}"
      - name: Archive the binary and the image
        run: |
          name=corelane-${GITHUB_REF_NAME#v}-linux-$(uname -m)
          tar --create --gzip --owner 0 --group 0 --file "$OUT/$name.tar.gz" LICENSE --directory target/static corelane
          docker save --output "$OUT/$name-image.tar" "corelane:${GITHUB_REF_NAME#v}"
          gzip "$OUT/$name-image.tar"
      - uses: actions/upload-artifact@v6
        with:
          name: corelane-${{ runner.arch }}
          path: ${{ env.OUT }}
          if-no-files-found: error

  draft:
    needs: [checks, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          merge-multiple: true
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          # GitHub renames assets with special characters, after which the checksums would not find them.
          if printf '%s\n' corelane* | grep '[^A-Za-z0-9._-]'; then exit 1; fi
          sha256sum corelane* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." corelane* SHA256SUMS

# Runs `.ci/long --short` once a week, with one job for each stage. The stages come from that script.
name: Long

on:
  schedule:
    - cron: "23 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

concurrency: long

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # Every job starts with the stage `tools`, so it needs no job of its own.
      - id: list
        shell: bash
        run: |
          stages=$(.ci/long --list | jq --null-input --raw-input --compact-output '[inputs] - ["tools"]')
          echo "stages=$stages" >>"$GITHUB_OUTPUT"

  stage:
    name: ${{ matrix.stage }}
    needs: list
    strategy:
      fail-fast: false
      # This leaves runners free for pull requests.
      max-parallel: 10
      matrix:
        stage: ${{ fromJSON(needs.list.outputs.stages) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 210
    env:
      STAGE: ${{ matrix.stage }}
      # A stage that hangs ends before the job does, and so prints its output.
      STAGE_SECONDS: "10800"
    steps:
      # The stage `upgrade` builds an earlier commit.
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      # Several stages need root, for loop devices and network namespaces.
      - name: Run the stage
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/long --short tools "$STAGE"

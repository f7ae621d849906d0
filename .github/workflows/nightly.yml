# Checked with actionlint, but not yet run on GitHub.
name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  steps:
    runs-on: ubuntu-24.04
    outputs:
      long: ${{ steps.list.outputs.long }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: echo "long=$(./test.sh --help 2>&1 | sed -n 's/^long. //p' | jq --raw-input --compact-output 'split(" ")')" >>"$GITHUB_OUTPUT"
  long:
    name: ${{ matrix.step }}
    needs: steps
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.steps.outputs.long) }}
    # The privileged suites need Debian, root, namespaces and loop devices.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests build earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      # The checkout belongs to another user than the container's.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: ./test.sh "$STEP"
        env:
          STEP: ${{ matrix.step }}

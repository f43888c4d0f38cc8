# The same recipes as .ci/run, in parallel jobs.
name: CI

on:
  push:
    branches: [main]
    tags: ["*"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: "0"

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: lint
      - run: just check

  test:
    name: ${{ matrix.recipes }}
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        recipes:
          - test
          - test-ignored
          - test-simulator
          - test-kubernetes
          - test-deploy test-packages test-compose
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests use earlier releases
          persist-credentials: false
      - uses: ./.github/actions/setup
      - if: matrix.recipes == 'test-ignored'
        uses: actions/cache@v4
        with:
          path: /home/runner/.cache/pontoon
          key: programs-${{ hashFiles('justfile', 'scripts/test-programs.sh', 'tests/clients/**') }}
          restore-keys: programs-
      # Some tests mount file systems and create network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" just ${{ matrix.recipes }}
      - name: Let the cache actions read root's files
        if: always()
        run: sudo chown -R "$USER" target "$HOME/.cargo" "$HOME/.cache"

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - id: image
        env:
          BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
        run: if .ci/image-changed "$BASE"; then echo changed=true >>"$GITHUB_OUTPUT"; fi
      - if: steps.image.outputs.changed
        uses: ./.github/actions/setup
      - if: steps.image.outputs.changed
        run: just image test-compose pontoon:dev

# Development tasks. `just` lists them, and CONTRIBUTING.md explains when to use each.

set shell := ["bash", "-euo", "pipefail", "-c"]

# `just setup` installs here what Debian does not package.
export PATH := justfile_directory() / "target/tools/bin" + ":" + env("PATH")

# The last release, which the rolling upgrade test starts from.
previous_release := "9576542"

[private]
list:
    @just --list --unsorted

# Install the programs that `check` and `test-extended` need (Debian or Ubuntu)
setup:
    scripts/setup.sh

# Check formatting, lints, API documentation, dependencies and scripts
check:
    cargo fmt --all --check
    cargo clippy --locked --all-targets -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps --document-private-items
    cargo deny --locked check bans licenses sources
    python3 -m unittest discover bench
    ruff check bench/{bar_charts,compare_*,failover*,hardship,isolation,limits,scaling*}.py scripts/package.py tests/kubernetes
    cd bench && mypy --strict --follow-imports=skip {bar_charts,compare_*,failover*,hardship,isolation,limits,scaling*}.py ../scripts/package.py
    mypy --strict tests/kubernetes/*.py
    shellcheck .ci/run scripts/setup.sh tests/kubernetes/forward-api-server
    diff tests/clients/go/main.go <(gofmt tests/clients/go/main.go)

# Check the dependencies against the RustSec advisory database, which it downloads
audit:
    cargo deny --locked check advisories

# Run the quick tests, which need only the Rust toolchain
test filter="":
    cargo test {{ filter }}

# Run all other tests: long fault runs, comparisons with etcd, other clients, the browser, containers
test-extended: test-ignored test-deploy

# Run the Rust tests that `cargo test` ignores
test-ignored filter="": previous-release
    PONTOON_PREVIOUS="$PWD/target/pontoon-{{ previous_release }}" cargo test --locked --tests {{ filter }} -- --ignored

# Test the deployment files, the Helm templates, the Compose cluster and the packages
test-deploy:
    cargo build --locked
    scripts/check-deploy.sh target/debug/pontoon
    target/tools/python/bin/python tests/kubernetes/test_render.py
    scripts/compose-test.sh
    scripts/package.py --profile dev --only "$(uname -m)" --output target/packages
    scripts/check-packages.sh target/packages

# Test the Helm chart on a single-node Kubernetes cluster, or repeat a failure from its seed (needs root)
test-kubernetes seed="" filter="":
    cargo build --locked
    tests/kubernetes/sandbox.py tests/kubernetes/cluster.py target/debug/pontoon \
        tests/kubernetes/run.py --filter='{{ filter }}' {{ if seed == "" { "" } else { "--seed=" + seed } }}

# Run randomized tests `factor` times as long, or repeat a failure from its seed
stress filter factor="10" seed="":
    PONTOON_STRESS={{ factor }} {{ if seed == "" { "" } else { "PONTOON_SEED=" + seed } }} \
        cargo test --tests {{ filter }} -- --include-ignored --nocapture

# Run the simulator for some time, with consecutive seeds
simulate seconds="60" first_seed="1" *cargo_flags:
    PONTOON_SEED={{ first_seed }} PONTOON_SIMULATION_SECONDS={{ seconds }} \
        cargo test --lib {{ cargo_flags }} simulated_clusters -- --ignored --nocapture

# Replay one simulator seed and print its trace, optionally with an injected bug or without some faults
replay seed bug="" omit="":
    PONTOON_SEED={{ seed }} PONTOON_INJECTED_BUG='{{ bug }}' PONTOON_OMIT='{{ omit }}' \
        cargo test --lib simulated_clusters -- --ignored --nocapture

# Fuzz every parser for some time
fuzz seconds="60":
    PONTOON_FUZZ_SECONDS={{ seconds }} cargo test --release --lib damaged -- --test-threads 12 --nocapture

# Regenerate the command, settings and metrics reference, and the outputs of the script tests
generate:
    PONTOON_REFERENCE=write UPDATE_SCRIPTS=1 cargo test --tests -- pages_of_the_reference scripts

# Retake the README's screenshots
screenshots:
    PONTOON_PICTURES=docs/img cargo test --release --test it -- --include-ignored operations::page operations::key_browser

# Compare throughput, latency and memory with etcd
bench *args:
    bench/compare {{ args }}

# Build the archives, Debian packages and images in dist/
package:
    scripts/package.py

# Builds the last release from Git history. It shares the target directory, to reuse the dependencies.
[private]
previous-release:
    #!/usr/bin/env bash
    set -euo pipefail
    binary=target/pontoon-{{ previous_release }}
    [ ! -x "$binary" ] || exit 0
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive {{ previous_release }} | tar -x --touch -C "$source"
    cargo build --locked --manifest-path "$source/Cargo.toml" --target-dir target --features tokio/test-util
    mv target/debug/pontoon "$binary"

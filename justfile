# Development tasks. `just` lists them, and CONTRIBUTING.md explains when to use each.

set shell := ["bash", "-euo", "pipefail", "-c"]

# `just setup` installs here what Debian does not package.
export PATH := justfile_directory() / "target/tools/bin" + ":" + env("PATH")

# The last release, 0.6.0, which the rolling upgrade test starts from.
previous_release := "ab67ac3"
previous_binary := quote(justfile_directory() / "target/programs/pontoon-previous")

# The commands in bench/ and their library. Unit tests have no type annotations.
bench_scripts := "{compare,count,faults,pgo,report,sweep,lib}"

[private]
list:
    @just --list --unsorted

# Install the programs that a tier needs: gate or full (Debian or Ubuntu)
setup tier="full":
    scripts/setup.sh {{ tier }}

# Run all linters
check: lint-format lint-scripts lint-rust lint-features lint-docs

# Check the formatting of the Rust code
lint-format:
    cargo fmt --all --check

# Run Clippy on all code, including the tests of every tier
lint-rust:
    cargo clippy --locked --all-targets --features count,pontoon-fuzz/targets -- -D warnings

# Run Clippy without the optional features
lint-features:
    cargo clippy --locked --no-default-features -- -D warnings

# Check the API documentation
lint-docs:
    RUSTDOCFLAGS="-D warnings" cargo doc --locked --keep-going --no-deps --document-private-items

# Lint, type-check and test the scripts and workflows, and check the dependencies' licenses
lint-scripts:
    shellcheck .ci/* scripts/{build-image,check-crates,check-etcd-commands,check-image-swap,check-readme-compose,copy-dependencies,install-crates,run-suite,setup,test-programs}.sh \
        crates/cli/src/tools/init/install-service.sh tests/kubernetes/{forward-api-server,kubeadm/shim/systemctl}
    actionlint
    ruff check bench/{{ bench_scripts }} scripts/package.py tests/kubernetes
    cd bench && mypy --strict --follow-imports=skip --scripts-are-modules --exclude /test_ {{ bench_scripts }} ../scripts/package.py
    mypy --strict tests/kubernetes/*.py tests/kubernetes/kubeadm
    diff tests/clients/go/main.go <(gofmt tests/clients/go/main.go)
    cargo deny --locked check bans licenses sources
    python3 -m unittest discover bench
    .ci/test-steps.sh

# Check the dependencies against the RustSec advisory database, which it downloads
audit:
    cargo deny --locked check advisories

# Run the quick tests, which need only the Rust toolchain
test filter="":
    cargo test {{ filter }}

# Run the further tests of the gate, after `just setup gate`
test-gate: build
    scripts/run-suite.sh --gate

# Run one suite, whatever the tiers of its tests: `unit`, or a directory in tests/it
suite name: clients previous-release build
    PONTOON_PREVIOUS={{ previous_binary }} scripts/run-suite.sh {{ name }}

# Run the tests that `cargo test` ignores, and whose names contain a string
test-ignored filter="": clients previous-release build
    PONTOON_PREVIOUS={{ previous_binary }} cargo test --locked --tests --no-fail-fast {{ filter }} -- --ignored --skip simulation::

# Run the simulator with the fixed seeds and the written plans, and check that it finds the injected bugs
test-simulator:
    cargo test --locked --lib simulation:: -- --ignored --nocapture --test-threads 1

# Test the alerts, the dashboard, the systemd unit and the Helm templates
test-deploy: build
    scripts/check-deploy.sh target/debug/pontoon
    target/tools/python/bin/python tests/kubernetes/test_render.py

# Package the crates, install the server from them, and run a cluster
test-crates: crates
    scripts/check-crates.sh

# Test the Debian package and the container images
test-packages: packages
    scripts/check-packages.sh target/packages

# Test the Compose cluster with the packaged image
test-compose: packages
    loaded=$(docker load -qi target/packages/*-image.tar.gz | sed -n 's/^Loaded image: \(pontoon:\)/\1/p'); \
        PONTOON_IMAGE=$loaded scripts/compose-test.sh

# Test etcd's commands and the Compose cluster with the image of the Dockerfile
test-dockerfile: build image
    scripts/check-etcd-commands.sh pontoon:dev
    PONTOON_IMAGE=pontoon:dev scripts/check-readme-compose.sh
    PONTOON_IMAGE=pontoon:dev scripts/compose-test.sh

# Test the Helm chart on a single-node Kubernetes cluster, with the random steps of a seed (needs root)
test-kubernetes seed="1" filter="": previous-release build
    tests/kubernetes/sandbox.py tests/kubernetes/cluster.py target/debug/pontoon \
        tests/kubernetes/run.py --filter='{{ filter }}' --seed={{ seed }}

# Test a Kubernetes API server without nodes, by default the newest that `just setup` found (needs root)
test-api-server program="target/tools/kubernetes-latest/bin/kube-apiserver": build
    tests/kubernetes/sandbox.py tests/kubernetes/api_server.py target/debug/pontoon {{ quote(program) }}

# Run the Kubernetes guide on three kubeadm machines; a release step (needs root and cgroup v1)
test-kubeadm binary="target/debug/pontoon": previous-release build
    PYTHONPATH=tests/kubernetes tests/kubernetes/sandbox.py python3 -m kubeadm {{ quote(binary) }} {{ previous_binary }}

# Fill larger volumes and a larger memory than the full tier does; a release step (needs root, and 24 GiB in target/)
test-sizes: optimized-server build
    #!/usr/bin/env bash
    set -euo pipefail
    export PONTOON_MEMBER_BINARY=$PWD/target/programs/pontoon-optimized
    for mib in 256 512 2048 8192; do
        PONTOON_VOLUME_MIB=$mib cargo test --locked --test it storage::full_volume:: -- --ignored
    done
    PONTOON_MEMORY_MIB=512 PONTOON_TEST_TIMEOUT=1800 cargo test --locked --test it storage::memory::sweep:: -- --ignored

# Test consensus and the server
[group("areas")]
test-raft: (suite "unit") (suite "faults") (suite "cluster") test-simulator

# Test the log, the store and the state machine
[group("areas")]
test-storage: (suite "unit") (suite "storage") (suite "faults") test-simulator

# Test startup, membership and migration
[group("areas")]
test-lifecycle: (suite "unit") (suite "cluster") (suite "migration")

# Test the archive and backups
[group("areas")]
test-archive: (suite "unit") (suite "archive") (suite "storage")

# Test the APIs, the settings and the web page
[group("areas")]
test-api: (suite "unit") (suite "api") (suite "auth") (suite "compat") (suite "operations")

# Test admission control, and leases and watches under load
[group("areas")]
test-overload: (suite "unit") (suite "api") (suite "overload")

# Test the command line and the client library
[group("areas")]
test-cli: (suite "cli") (suite "client") (suite "compat") (suite "docs")

# Test TLS, HTTP/2 and DNS
[group("areas")]
test-transport: (suite "tls") (suite "cluster") (suite "faults")

# Test the stored formats and the rolling upgrade
[group("areas")]
test-formats: (suite "cluster") (suite "storage") (suite "archive") (suite "migration")

# Test the Helm chart and the other deployment files
[group("areas")]
test-chart: previous-release test-deploy test-api-server test-kubernetes

# Test the packages, the Dockerfile and Compose
[group("areas")]
test-containers: test-packages test-compose test-dockerfile

# Build the Dockerfile into the image pontoon:dev
image:
    scripts/build-image.sh

# Run randomized tests `factor` times as long, or repeat a failure from its seed
stress filter factor="10" seed="":
    PONTOON_PREVIOUS={{ previous_binary }} PONTOON_STRESS={{ factor }} PONTOON_TEST_TIMEOUT=$((300 * {{ factor }})) {{ if seed == "" { "" } else { "PONTOON_SEED=" + seed } }} \
        cargo test --tests {{ filter }} -- --include-ignored --nocapture

# Search for failing simulator seeds for some time, from a random seed or from the given one
simulate seconds="60" first_seed=`od -An -N4 -tu4 /dev/urandom | xargs` *cargo_flags:
    PONTOON_SEED={{ first_seed }} PONTOON_SIMULATION_SECONDS={{ seconds }} \
        cargo test --lib {{ cargo_flags }} simulated_clusters -- --ignored --nocapture

# Run simulator seeds that fill small disks. To replay one, run `PONTOON_DISKS=small just replay SEED`
simulate-small-disks seeds="300" first_seed="1" *cargo_flags:
    PONTOON_SEED={{ first_seed }} PONTOON_SEEDS={{ seeds }} \
        cargo test --lib {{ cargo_flags }} clusters_with_small_disks -- --ignored --nocapture

# Replay one simulator seed and print its trace, optionally with an injected bug or without some faults
replay seed bug="" omit="":
    PONTOON_SEED={{ seed }} PONTOON_INJECTED_BUG='{{ bug }}' PONTOON_OMIT='{{ omit }}' \
        cargo test --lib simulated_clusters -- --ignored --nocapture

# Run one of the simulator's written plans and print its trace, optionally with an injected bug
plan name bug="":
    PONTOON_PLAN={{ name }} PONTOON_INJECTED_BUG='{{ bug }}' \
        cargo test --lib simulation::script::written_plans_pass -- --exact --ignored --nocapture

# Fuzz the parsers of unauthenticated input with libFuzzer, each for some time (needs cargo-fuzz)
fuzz-guided seconds="600" targets="authority dns scanner x509":
    for target in {{ targets }}; do \
        mkdir -p target/fuzz/$target; \
        cargo fuzz run --fuzz-dir crates/fuzz --sanitizer none --features libfuzzer $target \
            target/fuzz/$target crates/fuzz/corpus/$target -- -max_total_time={{ seconds }} -timeout=5; \
    done

# Fuzz the other parsers with random mutations for some time
fuzz seconds="60":
    PONTOON_FUZZ_SECONDS={{ seconds }} PONTOON_TEST_TIMEOUT=0 cargo test --release --lib -- damaged fuzzed --test-threads 12 --nocapture

# Regenerate the command, settings and metrics reference, and the outputs of the script tests
generate:
    PONTOON_REFERENCE=write UPDATE_SCRIPTS=1 cargo test --tests -- pages_of_the_reference scripts

# Retake the README's screenshots
screenshots:
    PONTOON_PICTURES=docs/img cargo test --release --test it -- --include-ignored operations::page operations::key_browser

# Compare throughput, latency and memory with etcd
bench *args:
    bench/compare {{ args }}

# Count instructions per operation on a simulated cluster, and compare them with the baseline
count *args:
    bench/count {{ args }}

# Build the archives, Debian packages and images in dist/
package:
    scripts/package.py

[private]
build:
    cargo test --locked --no-run

# The images contain no C library, so the binary is linked statically. The second build restores the usual one.
[private]
packages:
    cargo rustc --locked -p pontoon --bin pontoon -- -C target-feature=+crt-static -C strip=symbols
    rm -f target/pontoon-static
    mv target/debug/pontoon target/pontoon-static
    cargo test --locked --no-run --quiet
    DPKG_DEB_COMPRESSOR_LEVEL=0 scripts/package.py --binary target/pontoon-static --output target/packages

[private]
crates:
    scripts/install-crates.sh

[private]
optimized-server:
    scripts/test-programs.sh optimized

[private]
clients:
    scripts/test-programs.sh clients

[private]
previous-release:
    scripts/test-programs.sh previous {{ previous_release }}

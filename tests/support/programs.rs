//! Finds the third-party programs that some tests need.
//!
//! Those tests are marked `#[ignore]`, so `cargo test` needs only the Rust toolchain. When they do run, a
//! missing program is a failure: a test that passes without running would hide a regression.

use std::path::PathBuf;

/// Returns every executable named `name` on `PATH`, in order.
pub fn find_all(name: &str) -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates = std::env::split_paths(&path).map(|dir| dir.join(name));
    candidates.filter(|file| file.is_file()).collect()
}

/// The directory with `etcd`, `etcdctl` and `etcdutl` 3.5. `PONTOON_ETCD_DIR` selects another patch release.
pub fn etcd_3_5() -> PathBuf {
    let installed = || concat!(env!("CARGO_MANIFEST_DIR"), "/target/tools/etcd-3.5").into();
    let dir: PathBuf = std::env::var_os("PONTOON_ETCD_DIR").map_or_else(installed, PathBuf::from);
    assert!(
        dir.join("etcdutl").is_file(),
        "this test needs etcd 3.5: install it with `just setup gate`"
    );
    dir
}

/// Returns the path of the program `name`, and fails the test if it is not installed.
pub fn require(name: &str) -> PathBuf {
    let found = find_all(name).into_iter().next();
    found.unwrap_or_else(|| panic!("this test needs {name} on PATH: install it with `just setup`"))
}

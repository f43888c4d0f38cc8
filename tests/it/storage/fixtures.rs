//! Unpacks the data directories in `tests/fixtures`, without depending on `tar`.

use std::fs::{self, File, Permissions};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The size of a tar header. File contents are padded to a multiple of it.
const BLOCK: usize = 512;

/// Unpacks a `.tar.gz` fixture into a new directory.
pub fn unpack(fixture: &str, data_dir: &Path) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures")
        .join(fixture);
    let mut archive = Vec::new();
    flate2::read::GzDecoder::new(File::open(path).unwrap())
        .read_to_end(&mut archive)
        .unwrap();
    fs::create_dir(data_dir).unwrap();
    let mut rest = &archive[..];
    while rest[0] != 0 {
        let (header, contents) = rest.split_at(BLOCK);
        let path = data_dir.join(text(&header[..100]));
        let mode = u32::from_str_radix(text(&header[100..108]), 8).unwrap();
        let size = usize::from_str_radix(text(&header[124..136]), 8).unwrap();
        match header[156] {
            b'0' => fs::write(&path, &contents[..size]).unwrap(),
            b'1' => fs::hard_link(data_dir.join(text(&header[157..257])), &path).unwrap(),
            b'2' => {
                std::os::unix::fs::symlink(text(&header[157..257]), &path).unwrap();
                rest = contents;
                continue;
            }
            b'5' => fs::create_dir_all(&path).unwrap(),
            other => panic!("{fixture}: unsupported entry type {:?}", char::from(other)),
        }
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        rest = &contents[size.next_multiple_of(BLOCK)..];
    }
}

/// Returns a header field without its padding.
fn text(field: &[u8]) -> &str {
    std::str::from_utf8(field).unwrap().trim_end_matches('\0')
}

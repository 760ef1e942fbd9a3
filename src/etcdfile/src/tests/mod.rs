//! Tests that compare the reader with the writer, read files from real etcds, and read damaged
//! files.

use std::collections::BTreeMap;

use mainstay_runtime::mem_disk::ReadOnlyFile;

use super::*;

mod damage;
mod etcd;
mod tree;

/// The rows of all buckets, by the name of the bucket.
pub(crate) type Content = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Reads all rows of a file.
pub(crate) fn read(bytes: &[u8]) -> Result<Content, FileError> {
    let image = Image::open(Box::new(ReadOnlyFile(bytes.to_vec())), "test.db")?;
    let mut walk = image.walk()?;
    let mut content = Content::new();
    for name in walk.names() {
        let bucket = content.entry(name.to_vec()).or_default();
        for row in walk.bucket(&name)? {
            let FileRow { key, value, .. } = row?;
            assert!(bucket.insert(key.to_vec(), value.to_vec()).is_none(), "a key came twice");
        }
    }
    Ok(content)
}

/// Writes a file in the same way as a streamed backup.
pub(crate) fn write(content: &Content) -> Vec<u8> {
    let run = |mut writer: Writer| {
        let mut bytes = Vec::new();
        for (name, rows) in content {
            writer.bucket(name);
            for (key, value) in rows {
                writer.row(key, value);
                bytes.extend(writer.take());
            }
        }
        let (layout, rest) = writer.finish().expect("the rows are the same");
        bytes.extend(rest);
        (layout, bytes)
    };
    let (layout, nothing) = run(Writer::measure());
    assert!(nothing.is_empty());
    let (again, bytes) = run(Writer::write(layout));
    assert_eq!((layout, layout.file_bytes()), (again, bytes.len() as u64));
    bytes
}

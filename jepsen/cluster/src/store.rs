//! The stores that can be tested.

use std::path::Path;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Store {
    Mainstay,
    Etcd,
}

impl Store {
    /// Infers the store from the binary's file name.
    pub(crate) fn of(binary: &Path) -> Self {
        let name = binary.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("etcd") { Self::Etcd } else { Self::Mainstay }
    }
}

//! A file of 64-bit words that a preloaded library maps into another process.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::error::InjectorError;

#[derive(Debug)]
pub(super) struct RawPage {
    path: PathBuf,
    file: File,
}

impl RawPage {
    /// Creates a page of `bytes` bytes: `magic`, then zeros.
    pub(super) fn create(path: &Path, magic: u64, bytes: usize) -> Result<Self, InjectorError> {
        let mut page = vec![0_u8; bytes];
        page[..8].copy_from_slice(&magic.to_ne_bytes());
        fs::write(path, page).map_err(InjectorError::io(format!("write {}", path.display())))?;
        Self::open(path)
    }

    pub(super) fn open(path: &Path) -> Result<Self, InjectorError> {
        let file = OpenOptions::new().read(true).write(true).open(path);
        Ok(Self {
            path: path.to_owned(),
            file: file.map_err(InjectorError::io(format!("open {}", path.display())))?,
        })
    }

    pub(super) fn write(&self, index: usize, value: u64) -> Result<(), InjectorError> {
        self.write_bytes(index, &value.to_ne_bytes())
    }

    /// Writes `bytes`, starting at the word `index`.
    pub(super) fn write_bytes(&self, index: usize, bytes: &[u8]) -> Result<(), InjectorError> {
        let what = InjectorError::io(format!("write {}", self.path.display()));
        self.file
            .write_all_at(bytes, index as u64 * 8)
            .map_err(what)
    }

    pub(super) fn read(&self, index: usize) -> Result<u64, InjectorError> {
        let mut bytes = [0; 8];
        let what = InjectorError::io(format!("read {}", self.path.display()));
        self.file
            .read_exact_at(&mut bytes, index as u64 * 8)
            .map_err(what)?;
        Ok(u64::from_ne_bytes(bytes))
    }
}

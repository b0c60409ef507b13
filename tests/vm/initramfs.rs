//! Writes the VM's initramfs as an uncompressed cpio archive in "newc" format.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    path::Path,
};

/// File mode of an executable in the archive (`S_IFREG | 0755`). The next two constants are the modes of a directory
/// and a character device.
const FILE: u32 = 0o100_755;
const DIRECTORY: u32 = 0o040_755;
const CHARACTERS: u32 = 0o020_600;

/// A writer for a cpio archive in "newc" format.
#[derive(Debug)]
pub(super) struct Archive<W> {
    to: W,
    inode: u32,
    directories: BTreeSet<String>,
}

impl<W: Write> Archive<W> {
    pub(super) fn new(to: W) -> Self {
        Self { to, inode: 0, directories: BTreeSet::new() }
    }

    /// Adds a directory and its parents.
    pub(super) fn directory(&mut self, name: &str) -> io::Result<()> {
        if name.is_empty() || self.directories.contains(name) {
            return Ok(());
        }
        self.parent(name)?;
        self.directories.insert(name.to_owned());
        self.entry(name, DIRECTORY, (0, 0), &[])
    }

    fn parent(&mut self, name: &str) -> io::Result<()> {
        let parent = Path::new(name).parent().and_then(Path::to_str).unwrap_or_default();
        self.directory(parent)
    }

    /// Adds a character device.
    pub(super) fn device(&mut self, name: &str, major: u32, minor: u32) -> io::Result<()> {
        self.parent(name)?;
        self.entry(name, CHARACTERS, (major, minor), &[])
    }

    /// Adds an executable file.
    pub(super) fn file(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        self.parent(name)?;
        self.entry(name, FILE, (0, 0), content)
    }

    /// Writes the trailer and flushes the archive.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.entry("TRAILER!!!", 0, (0, 0), &[])?;
        self.to.flush()
    }

    /// Writes one cpio entry: a header of 13 hexadecimal fields, then the name and the content, each padded to 4 bytes
    /// (Documentation/driver-api/early-userspace/buffer-format.rst).
    fn entry(&mut self, name: &str, mode: u32, device: (u32, u32), content: &[u8]) -> io::Result<()> {
        self.inode += 1;
        let size = u32::try_from(content.len()).map_err(|_| io::Error::other(format!("{name} is 4 GiB or more")))?;
        let name_size = name.len() as u32 + 1;
        let links = if mode == DIRECTORY { 2 } else { 1 };
        // Owner, time and checksum are 0.
        let numbers = [self.inode, mode, 0, 0, links, 0, size, 0, 0, device.0, device.1, name_size, 0];
        write!(self.to, "070701")?;
        for number in numbers {
            write!(self.to, "{number:08X}")?;
        }
        write!(self.to, "{name}\0")?;
        // The header is 110 bytes long.
        self.pad(110 + name.len() + 1)?;
        self.to.write_all(content)?;
        self.pad(content.len())
    }

    fn pad(&mut self, written: usize) -> io::Result<()> {
        self.to.write_all(&[0; 3][..written.next_multiple_of(4) - written])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initramfs_uses_cpio_newc_format() {
        let mut bytes = Vec::new();
        let mut archive = Archive::new(&mut bytes);
        archive.directory("dev").unwrap();
        archive.file("init", b"hello").unwrap();
        archive.finish().unwrap();
        let text = String::from_utf8(bytes).unwrap();
        // 110 bytes of header and "dev\0" are 114, padded to 116.
        assert!(text.starts_with("07070100000001000041ED"), "{text}");
        assert_eq!(&text[110..116], "dev\0\0\0");
        let file = &text[116..];
        assert_eq!(&file[..22], "07070100000002000081ED");
        assert_eq!(&file[54..62], "00000005", "file size");
        assert_eq!(&file[94..102], "00000005", "name size");
        // 110 bytes of header and "init\0" are 115, padded to 116.
        assert_eq!(&file[110..124], "init\0\0hello\0\0\0");
        assert_eq!(text.len() % 4, 0);
        assert!(text.contains("TRAILER!!!\0"));
    }

    #[test]
    fn initramfs_lists_each_parent_directory_once_before_its_files() {
        let mut bytes = Vec::new();
        let mut archive = Archive::new(&mut bytes);
        archive.file("usr/sbin/ip", b"").unwrap();
        archive.file("usr/sbin/tc", b"").unwrap();
        archive.finish().unwrap();
        let text = String::from_utf8(bytes).unwrap();
        // The header is 110 bytes long.
        let names: Vec<&str> = text.split('\0').filter_map(|entry| entry.get(110..)).collect();
        assert_eq!(names, ["usr", "usr/sbin", "usr/sbin/ip", "usr/sbin/tc", "TRAILER!!!"]);
    }
}

//! Translates the inode numbers of FUSE into the paths and open files of a [`SimulatedDisk`].

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fuser::{Errno, FileType, INodeNo};
use storage::disk::simulated::{PowerLoss, SimulatedDisk};
use storage::disk::{Disk, File, OpenMode};

/// A disk, and a number for each file and directory that it has had since it was mounted.
pub(super) struct Inodes {
    disk: SimulatedDisk,
    /// In the order of their numbers, which start at 1 with the root. A member has so few files that searches are
    /// linear.
    all: Vec<Inode>,
}

struct Inode {
    /// `None` once the name is removed or replaced. A process may still have the file open.
    path: Option<PathBuf>,
    /// `None` for a directory.
    file: Option<Arc<dyn File>>,
    has_unsynced_writes: bool,
}

impl Inodes {
    /// Numbers the content of a disk.
    pub(super) fn new(disk: SimulatedDisk) -> Inodes {
        let mut inodes = Inodes { disk, all: Vec::new() };
        let mut pending = vec![PathBuf::from("/")];
        while let Some(path) = pending.pop() {
            let file = match inodes.disk.list(&path) {
                Ok(names) => {
                    pending.extend(names.iter().map(|name| path.join(name)));
                    None
                }
                Err(_) => Some(inodes.disk.open(&path, OpenMode::Write).expect("a file")),
            };
            inodes.add(path, file);
        }
        inodes
    }

    /// The content after a power loss, with new numbers.
    pub(super) fn crash(&self, loss: PowerLoss) -> Inodes {
        Inodes::new(self.disk.crash(loss))
    }

    pub(super) fn files_with_unsynced_writes(&self) -> usize {
        self.all.iter().filter(|inode| inode.has_unsynced_writes).count()
    }

    pub(super) fn has_unsynced_writes(&self, number: INodeNo) -> bool {
        self.all[index(number)].has_unsynced_writes
    }

    pub(super) fn kind(&self, number: INodeNo) -> FileType {
        match self.all[index(number)].file {
            Some(_) => FileType::RegularFile,
            None => FileType::Directory,
        }
    }

    pub(super) fn file(&self, number: INodeNo) -> Result<&dyn File, Errno> {
        self.all[index(number)].file.as_deref().ok_or(Errno::EISDIR)
    }

    pub(super) fn find(&self, parent: INodeNo, name: &OsStr) -> Result<INodeNo, Errno> {
        let wanted = self.path(parent)?.join(name);
        let found = self.named().find(|(_, path)| *path == wanted);
        found.map(|(number, _)| number).ok_or(Errno::ENOENT)
    }

    /// The entries of a directory, in the order of their numbers.
    pub(super) fn list(&self, dir: INodeNo) -> Result<Vec<(INodeNo, OsString)>, Errno> {
        let dir = self.path(dir)?;
        let inside = self.named().filter(|(_, path)| path.parent() == Some(dir));
        let entries = inside.filter_map(|(number, path)| Some((number, path.file_name()?.to_owned())));
        Ok(entries.collect())
    }

    pub(super) fn create_file(&mut self, parent: INodeNo, name: &OsStr) -> Result<INodeNo, Errno> {
        let path = self.path(parent)?.join(name);
        let file = self.disk.open(&path, OpenMode::Create)?;
        Ok(self.add(path, Some(file)))
    }

    pub(super) fn create_dir(&mut self, parent: INodeNo, name: &OsStr) -> Result<INodeNo, Errno> {
        let path = self.path(parent)?.join(name);
        self.disk.create_dir(&path)?;
        Ok(self.add(path, None))
    }

    /// Removes a file, or an empty directory.
    pub(super) fn remove(&mut self, parent: INodeNo, name: &OsStr) -> Result<(), Errno> {
        let number = self.find(parent, name)?;
        let path = self.path(number)?;
        match self.kind(number) {
            FileType::RegularFile => self.disk.remove(path)?,
            _ if self.disk.list(path)?.is_empty() => self.disk.remove_dir(path)?,
            _ => return Err(Errno::ENOTEMPTY),
        }
        self.all[index(number)].path = None;
        Ok(())
    }

    /// Both arguments are a directory and a name in it.
    pub(super) fn rename(&mut self, from: (INodeNo, &OsStr), to: (INodeNo, &OsStr)) -> Result<(), Errno> {
        let (from, to) = (self.path(from.0)?.join(from.1), self.path(to.0)?.join(to.1));
        self.disk.rename(&from, &to)?;
        for inode in &mut self.all {
            inode.path = inode.path.take().and_then(|path| match path.strip_prefix(&from) {
                Ok(below) => Some(to.iter().chain(below).collect()),
                Err(_) if path == to => None,
                Err(_) => Some(path),
            });
        }
        Ok(())
    }

    /// Reads up to `count` bytes, fewer at the end of the file.
    pub(super) fn read(&self, number: INodeNo, offset: u64, count: u64) -> Result<Vec<u8>, Errno> {
        let file = self.file(number)?;
        let mut bytes = vec![0; count.min(file.size()?.saturating_sub(offset)) as usize];
        file.read_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    pub(super) fn write(&mut self, number: INodeNo, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.file(number)?.write_at(bytes, offset)?;
        self.all[index(number)].has_unsynced_writes = true;
        Ok(())
    }

    pub(super) fn sync_file(&mut self, number: INodeNo) -> Result<(), Errno> {
        self.file(number)?.sync()?;
        self.all[index(number)].has_unsynced_writes = false;
        Ok(())
    }

    pub(super) fn sync_dir(&self, number: INodeNo) -> Result<(), Errno> {
        Ok(self.disk.sync_dir(self.path(number)?)?)
    }

    fn add(&mut self, path: PathBuf, file: Option<Arc<dyn File>>) -> INodeNo {
        self.all.push(Inode {
            path: Some(path),
            file,
            has_unsynced_writes: false,
        });
        INodeNo(self.all.len() as u64)
    }

    fn path(&self, number: INodeNo) -> Result<&Path, Errno> {
        self.all[index(number)].path.as_deref().ok_or(Errno::ENOENT)
    }

    fn named(&self) -> impl Iterator<Item = (INodeNo, &Path)> {
        let numbered = (1..).map(INodeNo).zip(&self.all);
        numbered.filter_map(|(number, inode)| Some((number, inode.path.as_deref()?)))
    }
}

/// The kernel uses only numbers that it has received from this file system.
fn index(number: INodeNo) -> usize {
    number.0 as usize - 1
}

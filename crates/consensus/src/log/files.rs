//! Where the files of segments come from, and where they go.
//!
//! A sync of a file that grows writes its length and its new blocks too, and takes twice as long as one of a file that is
//! overwritten. So the file of a segment that is no longer needed is kept as a spare, and becomes a later segment. What it
//! held stays behind the new records until they reach it; [`record`] says why that cannot be mistaken for them.

use std::io;
use std::sync::Arc;

use super::record::{self, Seal};
use super::shelf::{Segment, SegmentFile};
use super::{LogError, LogOptions};
use crate::disk::Disk;

/// Files that wait to be used again.
const MAX_SPARES: usize = 2;

const SEGMENT: &str = ".segment";
const SPARE: &str = ".spare";

/// The name of a segment's file.
pub(super) fn segment_name(number: u64) -> String {
    format!("{number:016x}{SEGMENT}")
}

/// The number of the segment whose file has this name.
pub(super) fn segment_number(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_suffix(SEGMENT)?, 16).ok()?;
    (segment_name(number) == name).then_some(number)
}

pub(super) struct Files {
    disk: Arc<dyn Disk>,
    options: LogOptions,
    spares: Vec<String>,
}

impl Files {
    /// Removes the spares of an earlier process: after a crash in the midst of renaming, one may be a segment's second name.
    pub(super) fn open(disk: Arc<dyn Disk>, options: LogOptions) -> Result<Self, LogError> {
        let spares = Vec::new();
        let files = Self {
            disk,
            options,
            spares,
        };
        for name in files.disk.list().map_err(files.failed("list", ""))? {
            if name.ends_with(SPARE) {
                files
                    .disk
                    .remove(&name)
                    .map_err(files.failed("remove", &name))?;
            }
        }
        Ok(files)
    }

    /// A durable segment with nothing in it, behind one of `previous` bytes.
    pub(super) fn begin(&mut self, number: u64, previous: u64) -> Result<Segment, LogError> {
        let (name, spare) = (segment_name(number), self.spares.pop());
        let handle = match &spare {
            Some(spare) => self.disk.open(spare).map_err(self.failed("open", spare))?,
            None => self
                .disk
                .create(&name)
                .map_err(self.failed("create", &name))?,
        };
        let seal = Seal {
            segment: number,
            salt: self.options.salt,
        };
        let mut start = Vec::new();
        record::put_start(&mut start, seal, previous);
        let present = spare.as_ref().unwrap_or(&name);
        handle
            .write_at(0, &start)
            .map_err(self.failed("write", present))?;
        handle.sync().map_err(self.failed("sync", present))?;
        // Only now: without its start, the salt is not known by which old bytes are told from records.
        if let Some(spare) = &spare {
            self.disk
                .rename(spare, &name)
                .map_err(self.failed("rename", spare))?;
        }
        self.disk.sync().map_err(self.failed("sync", ""))?;
        let location = self.disk.locate(&name);
        Ok(Segment {
            file: Arc::new(SegmentFile {
                handle,
                location,
                seal,
            }),
            length: start.len() as u64,
            live: 0,
        })
    }

    /// Lets a segment go, durably, that is no longer on the shelf.
    pub(super) fn retire(&mut self, segment: Segment) -> Result<(), LogError> {
        let number = segment.file.seal.segment;
        let name = segment_name(number);
        let unread = Arc::into_inner(segment.file).is_some();
        let ordinary = segment.length <= 2 * self.options.segment_bytes;
        if unread && ordinary && self.spares.len() < MAX_SPARES {
            let spare = format!("{number:016x}{SPARE}");
            self.disk
                .rename(&name, &spare)
                .map_err(self.failed("rename", &name))?;
            self.spares.push(spare);
        } else {
            self.disk
                .remove(&name)
                .map_err(self.failed("remove", &name))?;
        }
        self.disk.sync().map_err(self.failed("sync", ""))
    }

    fn failed(&self, operation: &'static str, name: &str) -> impl FnOnce(io::Error) -> LogError {
        move |error| LogError::io(operation, self.disk.locate(name), error)
    }
}

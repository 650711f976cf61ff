//! Finds out whether a position in this node's WAL holds the same record as on the primary.
//!
//! If a cluster is split, each side can begin a timeline of the same number, even at the same position. Then numbers and
//! positions agree, but the data does not.

use std::{
    io::{self, Read, Seek, SeekFrom},
    path::Path,
};

use pgcm_postgres::{local::SqlError, lsn::Position, remote::Remote};
use pgcm_system::files;

use crate::postgres::{divergent_wal::segment, divergent_wal_files::TailFiles};

/// The length of a record's header. It has the position of the record before it, and a checksum of the record.
const HEADER: u64 = 24;
/// The size of a page, and the length of the header with which it begins.
const PAGE: (u64, u64) = (8192, 24);
/// The same for the first page of a file.
const FIRST_PAGE_HEADER: u64 = 40;

/// A part of a WAL file of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Excerpt {
    file: String,
    offset: u64,
    bytes: Vec<u8>,
}

impl Excerpt {
    /// The header of the record that begins at `record`. `None` if this node does not have it.
    ///
    /// A timeline can begin where a page begins. Its first record then comes after the header of that page.
    pub(crate) fn of(pgdata: &Path, record: Position) -> io::Result<Option<Self>> {
        let files = TailFiles::of(pgdata).list().map_err(io::Error::other)?;
        let holds = |(name, size): &(String, u64)| {
            let start = segment(name, *size)?;
            let offset = match record.lsn.0.checked_sub(start.lsn.0)? {
                0 => FIRST_PAGE_HEADER,
                offset if offset % PAGE.0 == 0 => offset + PAGE.1,
                offset => offset,
            };
            (start.timeline == record.timeline && offset < *size)
                .then(|| (name.clone(), offset, HEADER.min(size - offset)))
        };
        let Some((file, offset, length)) = files.iter().find_map(holds) else { return Ok(None) };
        let mut wal = files::open(&pgdata.join("pg_wal").join(&file)).map_err(io::Error::other)?;
        wal.seek(SeekFrom::Start(offset))?;
        let mut bytes = Vec::new();
        wal.take(length).read_to_end(&mut bytes)?;
        // This part of the file was not written yet.
        let is_empty = bytes.iter().all(|byte| *byte == 0);
        Ok((!is_empty).then_some(Self { file, offset, bytes }))
    }

    /// The last four bytes. They are the record's checksum, unless the header continues on the next page.
    pub(crate) fn checksum(&self) -> Option<u32> {
        let is_whole = self.bytes.len() as u64 == HEADER;
        self.bytes.last_chunk().filter(|_| is_whole).map(|bytes| u32::from_le_bytes(*bytes))
    }
}

/// Whether this server has other WAL in the place of `excerpt`. `None` if it has none there.
///
/// This uses a normal connection, and needs the rights that `pg_rewind` needs.
pub(crate) async fn has_other_wal(
    remote: &Remote,
    excerpt: &Excerpt,
) -> Result<Option<bool>, SqlError> {
    let Excerpt { file, offset, bytes } = excerpt;
    let length = bytes.len();
    let query = format!(
        "select encode(pg_read_binary_file('pg_wal/{file}', {offset}, {length}, true), 'hex')"
    );
    let answer = remote.query(&query).await?;
    let own: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let theirs = Some(answer.trim()).filter(|theirs| theirs.bytes().any(|digit| digit != b'0'));
    Ok(theirs.map(|theirs| theirs != own))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pgcm_postgres::lsn::Lsn;

    use super::*;

    #[test]
    fn a_record_is_read_from_the_file_of_its_timeline() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let wal = dir.path().join("pg_wal");
        fs::create_dir(&wal).expect("created");
        for timeline in [2_u8, 3] {
            let name = format!("{timeline:08X}0000000000000005");
            fs::write(wal.join(name), vec![timeline; 1 << 20]).expect("written");
        }
        let at = |timeline, lsn| Position { timeline, lsn: Lsn(lsn) };
        let found = |record| Excerpt::of(dir.path(), record).expect("read");
        let excerpt = found(at(3, 0x50_0028)).expect("it is there");
        assert_eq!((excerpt.offset, excerpt.bytes), (0x28, vec![3; 24]));
        assert_eq!(excerpt.file, "000000030000000000000005");
        // The rest of this record is in the next file.
        assert_eq!(found(at(2, 0x5F_FFF8)).map(|end| end.bytes.len()), Some(8));
        assert_eq!(found(at(2, 0x60_0000)), None);
        fs::write(wal.join("000000070000000000000005"), vec![0; 1 << 20]).expect("written");
        assert_eq!(found(at(7, 0x50_0028)), None, "this file is still empty");
        // These positions are the beginnings of pages.
        assert_eq!(found(at(3, 0x50_0000)).map(|first| first.offset), Some(40));
        assert_eq!(found(at(3, 0x50_2000)).map(|first| first.offset), Some(0x2000 + 24));
        assert_eq!(found(at(4, 0x50_0028)), None);
    }
}

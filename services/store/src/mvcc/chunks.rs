//! A range that is read in chunks, all at one revision. Nothing is held between two chunks, so a slow client costs
//! nothing; a compaction that passes the revision ends the read.

use store_api::etcdserverpb as pb;

use super::{KeyRange, Mvcc, read};
use crate::error::Error;

/// A chunk ends with the key-value that reaches one of these.
const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_KEYS: usize = 1000;

/// The rest of a range request without sorting and filters.
pub struct Chunks {
    request: pb::RangeRequest,
    /// The store's revision when the read began.
    current: i64,
    sent: usize,
}

impl Chunks {
    pub fn new(mvcc: &Mvcc, request: pb::RangeRequest) -> Self {
        Self { request, current: mvcc.revision(), sent: 0 }
    }

    /// Reads the next chunk. The last one has a header.
    ///
    /// # Errors
    /// The revision is in the future or compacted, a record is corrupt, or the disk failed.
    pub fn read(&mut self, mvcc: &Mvcc) -> Result<pb::RangeResponse, Error> {
        let request = &mut self.request;
        let limit = match usize::try_from(request.limit) {
            _ if request.count_only => 0,
            Ok(limit @ 1..) => limit,
            _ => usize::MAX,
        };
        let wanted = limit - self.sent;
        let (revisions, found, records) = {
            let index = mvcc.index.read();
            let at = read::read_at(request.revision, self.current, mvcc.compacted())?;
            let mut live = index.live(&KeyRange::new(&request.key, &request.range_end), at);
            let revisions: Vec<_> = live.by_ref().take(wanted.min(CHUNK_KEYS)).map(|(_, revision)| revision).collect();
            // Only the last chunk has to count the rest. Any other needs to know that there is one.
            let found = revisions.len() + live.take(if wanted <= CHUNK_KEYS { usize::MAX } else { 1 }).count();
            (revisions, found, mvcc.engine.snapshot())
        };
        let mut chunk = pb::RangeResponse::default();
        let mut bytes = 0;
        for revision in revisions {
            let mut kv = records.load(revision)?;
            if request.keys_only {
                kv.value.clear();
            }
            bytes += kv.key.len() + kv.value.len();
            chunk.kvs.push(kv);
            if bytes >= CHUNK_BYTES {
                break;
            }
        }
        let loaded = chunk.kvs.len();
        match chunk.kvs.last() {
            Some(last) if loaded < found.min(wanted) => request.key = [&last.key[..], b"\0"].concat().into(),
            _ => {
                chunk.header = Some(pb::ResponseHeader { revision: self.current, ..Default::default() });
                chunk.more = loaded < found && !request.count_only;
                chunk.count = i64::try_from(self.sent + found).unwrap_or(i64::MAX);
            }
        }
        self.sent += loaded;
        Ok(chunk)
    }
}

//! Encodes the events of one watcher in pieces, for revisions that are too large to hold in memory.
//!
//! A piece depends only on the selection and on its starting point, so it is cached. Equal watchers, such as
//! the replicas of one program, therefore read and encode a large revision once between them.

use std::hash::{Hash, Hasher};
use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use pontoon_proto::pb::mvccpb::event::EventType;
use prost::encoding::message;

use super::changes::{Interest, StoredEvent};
use crate::mvcc::versions::cache::{ClockCache, sweep};
use crate::mvcc::{KeyRange, Options, Revision, SLICE_BYTES, View};
use crate::storage::{Error, Result};

/// The field number of `events` in `WatchResponse`.
pub const EVENTS_FIELD: u32 = 11;

/// The bounds of the cache's size. The streams of equal watchers take turns, so even the minimum lets them
/// share.
const MIN_CACHE_BYTES: usize = 4 << 20;
const MAX_CACHE_BYTES: usize = 16 << 20;

/// The events that a watcher receives.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EventSelection {
    pub keys: KeyRange,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
    /// The last main revision to include.
    pub last: i64,
}

/// About [`SLICE_BYTES`] of events, encoded as the `events` field of a `WatchResponse`.
#[derive(Debug, Clone, Default)]
pub struct EventPiece {
    pub encoded: Bytes,
    pub count: u64,
    /// The position after which the next piece starts, if any events follow.
    pub next: Option<Revision>,
}

/// Everything that determines the bytes of a piece.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PieceId {
    selection: EventSelection,
    after: Revision,
    /// The compacted revision, if it is high enough to remove a `prev_kv` from the piece.
    compacted: Option<i64>,
}

struct CachedPiece {
    id: PieceId,
    piece: EventPiece,
}

pub(in crate::mvcc) struct PieceCache {
    pieces: Mutex<ClockCache<CachedPiece>>,
    /// Equal watchers need the same piece at the same time. One encodes it, and the others wait for its lock.
    encoding: [Mutex<()>; 16],
}

impl PieceCache {
    pub fn new(options: &Options) -> PieceCache {
        let capacity = (options.encoded_range_bytes / 2).clamp(MIN_CACHE_BYTES, MAX_CACHE_BYTES);
        PieceCache {
            // The spare slots keep pieces from evicting each other before the cache is full.
            pieces: Mutex::new(ClockCache::new(capacity, SLICE_BYTES / 8)),
            encoding: Default::default(),
        }
    }

    pub fn bytes(&self) -> usize {
        self.pieces.lock().bytes()
    }

    /// Evicts the pieces that were not read since the last call.
    pub fn age(&self) {
        sweep(&self.pieces, usize::MAX);
    }

    fn get_or_encode(&self, id: PieceId, encode: impl FnOnce() -> Result<EventPiece>) -> Result<EventPiece> {
        // The pieces of different selections start at the same position, so the key is a hash.
        let mut hasher = crc32c::Crc32cHasher::default();
        id.hash(&mut hasher);
        let hash = hasher.finish();
        let key = Revision {
            main: hash as i64,
            sub: 0,
        };
        let _encoding = self.encoding[hash as usize % self.encoding.len()].lock();
        // Hashes can collide, so compare the whole id.
        if let Some(cached) = self.pieces.lock().get(key).filter(|cached| cached.id == id) {
            return Ok(cached.piece.clone());
        }
        let piece = encode()?;
        let size = size_of::<CachedPiece>() + id.selection.keys.size() + piece.encoded.len();
        let cached = || CachedPiece {
            id,
            piece: piece.clone(),
        };
        self.pieces.lock().insert(key, size, cached);
        Ok(piece)
    }
}

impl View {
    /// Returns the selected events that follow the position `after`. It fails if one of them is damaged.
    pub fn event_piece(&self, selection: &EventSelection, after: Revision) -> Result<EventPiece> {
        let id = PieceId {
            selection: selection.clone(),
            after,
            compacted: Some(self.compacted).filter(|compacted| *compacted >= after.next().main),
        };
        self.store
            .event_pieces
            .get_or_encode(id, || self.encode_events(selection, after))
    }

    fn encode_events(&self, selection: &EventSelection, after: Revision) -> Result<EventPiece> {
        let mut encoded = BytesMut::new();
        let mut piece = EventPiece::default();
        let mut last = after;
        let ranges = std::iter::once(selection.keys.clone());
        self.scan_events(after, ranges, &mut |stored| {
            let StoredEvent {
                position,
                mut event,
                is_damaged,
            } = stored;
            if position.main > selection.last {
                return Ok(ControlFlow::Break(()));
            }
            let is_filtered = match event.r#type() {
                EventType::Put => selection.no_put,
                EventType::Delete => selection.no_delete,
            };
            let pair = event.kv.as_ref();
            let Some(pair) = pair.filter(|pair| !is_filtered && selection.keys.contains(&pair.key)) else {
                return Ok(ControlFlow::Continue(Interest::Unwanted));
            };
            // A full piece ends only at another selected event, so that `next` never leads to an empty piece.
            if encoded.len() >= SLICE_BYTES {
                piece.next = Some(last);
                return Ok(ControlFlow::Break(()));
            }
            // This follows the filters, so that damage fails only the watchers that need the event.
            if is_damaged {
                return Err(Error::DamagedVersion(position.main));
            }
            if selection.prev_kv {
                event.prev_kv = self.prev_kv(pair)?;
            }
            message::encode(EVENTS_FIELD, &event, &mut encoded);
            piece.count += 1;
            last = position;
            Ok(ControlFlow::Continue(Interest::Wanted))
        })?;
        // The cache counts only the length, and the buffer has grown by doubling.
        piece.encoded = Bytes::copy_from_slice(&encoded);
        Ok(piece)
    }
}

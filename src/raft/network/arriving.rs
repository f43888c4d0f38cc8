//! Measures how much of a large request has arrived, so that its sender can distinguish a slow link from a
//! stalled one ([`progress`](crate::raft::leadership)).

use pontoon_transport::grpc_frame::PREFIX_LEN;

/// The position within one stream of requests.
#[derive(Default)]
pub(super) struct Arriving {
    /// Whether the whole stream counts as one message.
    is_one_message: bool,
    /// The start of the current gRPC message.
    prefix: [u8; PREFIX_LEN],
    /// The bytes of that message so far, including its prefix.
    bytes: usize,
}

impl Arriving {
    /// Returns `None` for a method whose requests are always small.
    pub fn for_method(path: &str) -> Option<Arriving> {
        let is_one_message = match path.strip_prefix("/pontoon.peer.Peer/")? {
            "Append" | "Forward" => false,
            "Snapshot" => true,
            _ => return None,
        };
        Some(Arriving {
            is_one_message,
            ..Arriving::default()
        })
    }

    /// Records a frame, and returns the bytes that have arrived of an incomplete message.
    pub fn add(&mut self, mut frame: &[u8]) -> u64 {
        if self.is_one_message {
            self.bytes += frame.len();
            return self.bytes as u64;
        }
        while !frame.is_empty() {
            // Frames and messages have unrelated boundaries, so even the prefix may span two frames.
            let taken = if self.bytes < PREFIX_LEN {
                self.prefix[self.bytes] = frame[0];
                1
            } else {
                frame.len().min(self.message_len() - self.bytes)
            };
            frame = &frame[taken..];
            self.bytes += taken;
            if self.bytes >= PREFIX_LEN && self.bytes == self.message_len() {
                self.bytes = 0;
            }
        }
        self.bytes as u64
    }

    fn message_len(&self) -> usize {
        let [_is_compressed, length @ ..] = self.prefix;
        PREFIX_LEN + u32::from_be_bytes(length) as usize
    }
}

#[cfg(test)]
mod tests {
    use pontoon_transport::grpc_frame::write_length_prefix;

    use super::*;

    #[test]
    fn only_the_incomplete_message_counts_however_the_stream_is_split() {
        let mut stream = Vec::new();
        // The expected result after each byte.
        let mut expected = Vec::new();
        for length in [3, 0, 300, 1] {
            let mut message = vec![0xff; PREFIX_LEN + length];
            write_length_prefix(&mut message).unwrap();
            expected.extend((1..message.len() as u64).chain([0]));
            stream.extend(message);
        }
        for frame_len in 1..=stream.len() {
            let mut arriving = Arriving::for_method("/pontoon.peer.Peer/Append").unwrap();
            for (frame, expected) in stream.chunks(frame_len).zip(expected.chunks(frame_len)) {
                assert_eq!(Some(&arriving.add(frame)), expected.last());
            }
        }
    }

    #[test]
    fn snapshot_counts_as_one_message_and_probes_do_not_count() {
        let mut arriving = Arriving::for_method("/pontoon.peer.Peer/Snapshot").unwrap();
        assert_eq!([arriving.add(&[0; 5]), arriving.add(&[0; 5])], [5, 10]);
        assert!(Arriving::for_method("/pontoon.peer.Peer/Probe").is_none());
    }
}

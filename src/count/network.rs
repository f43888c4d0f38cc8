//! A proxy in front of a peer port, which counts the HTTP/2 frames that carry messages.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::net::{UnixListener, UnixStream};

// RFC 9113, sections 3.4, 4.1 and 6.1.
const CLIENT_PREFACE_LEN: usize = 24;
const FRAME_HEADER_LEN: usize = 9;
const DATA: u8 = 0;

/// Forwards every connection to the socket at `to`.
pub async fn proxy(listener: UnixListener, to: String, messages: Arc<AtomicU64>) {
    while let Ok((dialer, _)) = listener.accept().await {
        if let Ok(member) = UnixStream::connect(&to).await {
            tokio::spawn(tokio::task::unconstrained(connect(
                dialer,
                member,
                messages.clone(),
            )));
        }
    }
}

async fn connect(mut dialer: UnixStream, mut member: UnixStream, messages: Arc<AtomicU64>) -> io::Result<()> {
    let mut preface = [0; CLIENT_PREFACE_LEN];
    dialer.read_exact(&mut preface).await?;
    member.write_all(&preface).await?;
    let (from_dialer, to_dialer) = dialer.split();
    let (from_member, to_member) = member.split();
    tokio::try_join!(
        forward_frames(from_dialer, to_member, &messages),
        forward_frames(from_member, to_dialer, &messages),
    )?;
    Ok(())
}

async fn forward_frames(from: ReadHalf<'_>, mut to: WriteHalf<'_>, messages: &AtomicU64) -> io::Result<()> {
    let mut from = BufReader::new(from);
    loop {
        let mut frame = vec![0; FRAME_HEADER_LEN];
        from.read_exact(&mut frame).await?;
        let length = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize;
        if frame[3] == DATA && length > 0 {
            messages.fetch_add(1, Ordering::Relaxed);
        }
        frame.resize(FRAME_HEADER_LEN + length, 0);
        from.read_exact(&mut frame[FRAME_HEADER_LEN..]).await?;
        to.write_all(&frame).await?;
    }
}

//! Bulk transfers of a deterministic byte stream, verified with SHA-256.

use std::{
    fmt::Write as _,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use ring::digest;

use crate::support::lab::Namespace;

const BLOCK: usize = 1 << 16;

/// A completed transfer.
#[derive(Debug)]
pub struct Transfer {
    /// SHA-256 hash of the data that was sent, for comparison with `received`.
    pub sent: String,
    pub received: String,
    pub took: Duration,
}

/// Fetches `count` bytes from `to`.
pub fn download(from: &Namespace, to: SocketAddr, count: u64) -> anyhow::Result<Transfer> {
    BulkConnection::open(from, to)?.download(count)
}

/// An open connection for a bulk transfer, on which no request has been sent yet.
#[derive(Debug)]
pub struct BulkConnection(TcpStream);

impl BulkConnection {
    pub fn open(from: &Namespace, to: SocketAddr) -> anyhow::Result<Self> {
        from.run(|| Ok(Self(connect(to)?)))
    }

    /// Uploads `count` bytes over the connection.
    pub fn upload(self, count: u64) -> anyhow::Result<Transfer> {
        let (mut stream, begun) = (self.0, Instant::now());
        write!(stream, "PUT /sink HTTP/1.1\r\nContent-Length: {count}\r\n\r\n")?;
        write_stream(&stream, count)?;
        let mut reader = BufReader::new(stream);
        skip_head(&mut reader)?;
        let mut received = String::new();
        reader.read_line(&mut received)?;
        let took = begun.elapsed();
        Ok(Transfer { sent: expected(count)?, received: received.trim().to_owned(), took })
    }

    /// Downloads `count` bytes over the connection.
    pub fn download(mut self, count: u64) -> anyhow::Result<Transfer> {
        let begun = Instant::now();
        write!(self.0, "GET /bytes/{count} HTTP/1.1\r\n\r\n")?;
        let mut reader = BufReader::with_capacity(BLOCK, self.0);
        skip_head(&mut reader)?;
        let received = hash(&mut reader)?;
        let took = begun.elapsed();
        Ok(Transfer { sent: expected(count)?, received, took })
    }
}

/// Sends `count` bytes to `to`.
pub fn upload(from: &Namespace, to: SocketAddr, count: u64) -> anyhow::Result<Transfer> {
    BulkConnection::open(from, to)?.upload(count)
}

/// Returns the hexadecimal SHA-256 of everything read from `reader`.
pub(super) fn hash(reader: &mut impl Read) -> std::io::Result<String> {
    let mut hasher = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; BLOCK];
    loop {
        let length = reader.read(&mut buffer)?;
        if length == 0 {
            break;
        }
        hasher.update(&buffer[..length]);
    }
    Ok(hasher.finish().as_ref().iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    }))
}

/// Writes the first `count` bytes of the deterministic test byte stream.
pub(super) fn write_stream(mut to: impl Write, count: u64) -> std::io::Result<()> {
    std::io::copy(&mut Stream::default().take(count), &mut to).map(drop)
}

fn expected(count: u64) -> anyhow::Result<String> {
    Ok(hash(&mut Stream::default().take(count))?)
}

fn connect(to: SocketAddr) -> anyhow::Result<TcpStream> {
    let stream =
        TcpStream::connect_timeout(&to, Duration::from_secs(5)).with_context(|| format!("connecting to {to}"))?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    stream.set_write_timeout(Some(Duration::from_secs(30)))?;
    Ok(stream)
}

fn skip_head(reader: &mut impl BufRead) -> anyhow::Result<()> {
    let mut line = String::new();
    reader.read_line(&mut line).context("reading the answer's head")?;
    if !line.contains(" 200 ") {
        bail!("the server answered {line:?}");
    }
    while !line.trim().is_empty() {
        line.clear();
        reader.read_line(&mut line)?;
    }
    Ok(())
}

/// A deterministic xorshift64* byte stream that does not compress or repeat within a transfer.
struct Stream(u64);

impl Default for Stream {
    fn default() -> Self {
        Self(0x9e37_79b9_7f4a_7c15)
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        for chunk in buffer.chunks_mut(8) {
            self.0 ^= self.0 >> 12;
            self.0 ^= self.0 << 25;
            self.0 ^= self.0 >> 27;
            let word = self.0.wrapping_mul(0x2545_f491_4f6c_dd1d).to_le_bytes();
            chunk.copy_from_slice(&word[..chunk.len()]);
        }
        Ok(buffer.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_hash_is_independent_of_read_size() {
        let mut bytes = Vec::new();
        write_stream(&mut bytes, 200_000).unwrap();
        assert_eq!(hash(&mut bytes.as_slice()).unwrap(), expected(200_000).unwrap());
    }
}

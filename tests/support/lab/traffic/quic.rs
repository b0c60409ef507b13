//! Runs `h3` on a `quinn` connection.
//!
//! The crate `h3-quinn` does the same, but enables more features of `futures`. The tests would then need a second build
//! of the agent's Kubernetes and netlink clients.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use futures::{FutureExt, future::LocalBoxFuture};
use h3::{
    error::Code,
    quic::{self, ConnectionErrorIncoming, StreamErrorIncoming, StreamId, WriteBuf},
};
use quinn::{ConnectionError, RecvStream, SendStream, VarInt};

/// Maximum number of bytes to read from a stream at once.
const READ_SIZE: usize = 4_096;

/// An operation on a connection that has been polled but has not completed.
type Pending<T> = Option<LocalBoxFuture<'static, Result<T, ConnectionError>>>;

/// A QUIC connection for `h3`.
pub(super) struct Transport {
    connection: quinn::Connection,
    accept_uni: Pending<RecvStream>,
    accept_bi: Pending<(SendStream, RecvStream)>,
    open_uni: Pending<SendStream>,
    open_bi: Pending<(SendStream, RecvStream)>,
}

impl Transport {
    pub(super) fn new(connection: quinn::Connection) -> Self {
        Self { connection, accept_uni: None, accept_bi: None, open_uni: None, open_bi: None }
    }
}

/// Polls the pending operation, or `next` if there is none.
fn poll<T>(
    pending: &mut Pending<T>,
    context: &mut Context<'_>,
    next: impl Future<Output = Result<T, ConnectionError>> + 'static,
) -> Poll<Result<T, ConnectionErrorIncoming>> {
    let result = ready!(pending.get_or_insert_with(|| next.boxed_local()).poll_unpin(context));
    *pending = None;
    Poll::Ready(result.map_err(|error| ConnectionErrorIncoming::Undefined(Arc::new(error))))
}

fn stream_error(error: impl std::error::Error + Send + Sync + 'static) -> StreamErrorIncoming {
    StreamErrorIncoming::Unknown(Box::new(error))
}

fn error_code(code: u64) -> VarInt {
    VarInt::from_u64(code).unwrap_or(VarInt::MAX)
}

fn stream_id(id: quinn::StreamId) -> StreamId {
    StreamId::try_from(u64::from(id)).expect("QUIC stream IDs have 62 bits")
}

impl quic::Connection<Bytes> for Transport {
    type RecvStream = Stream<(), RecvStream>;
    type OpenStreams = Self;

    fn poll_accept_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Self::RecvStream, ConnectionErrorIncoming>> {
        let connection = self.connection.clone();
        poll(&mut self.accept_uni, cx, async move { connection.accept_uni().await })
            .map_ok(|recv| Stream::new(((), recv)))
    }

    fn poll_accept_bidi(&mut self, cx: &mut Context<'_>) -> Poll<Result<Self::BidiStream, ConnectionErrorIncoming>> {
        let connection = self.connection.clone();
        poll(&mut self.accept_bi, cx, async move { connection.accept_bi().await }).map_ok(Stream::new)
    }

    fn opener(&self) -> Self {
        Self::new(self.connection.clone())
    }
}

impl quic::OpenStreams<Bytes> for Transport {
    type BidiStream = Stream<SendStream, RecvStream>;
    type SendStream = Stream<SendStream, ()>;

    fn poll_open_bidi(&mut self, cx: &mut Context<'_>) -> Poll<Result<Self::BidiStream, StreamErrorIncoming>> {
        let connection = self.connection.clone();
        poll(&mut self.open_bi, cx, async move { connection.open_bi().await }).map_ok(Stream::new).map_err(stream_error)
    }

    fn poll_open_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<Self::SendStream, StreamErrorIncoming>> {
        let connection = self.connection.clone();
        let opened = poll(&mut self.open_uni, cx, async move { connection.open_uni().await });
        opened.map_ok(|send| Stream::new((send, ()))).map_err(stream_error)
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        self.connection.close(error_code(code.value()), reason);
    }
}

/// A QUIC stream. The missing direction of a unidirectional stream is `()`.
pub(super) struct Stream<S, R> {
    send: S,
    recv: R,
    unsent: Option<WriteBuf<Bytes>>,
}

impl<S, R> Stream<S, R> {
    fn new((send, recv): (S, R)) -> Self {
        Self { send, recv, unsent: None }
    }
}

impl<R> quic::SendStream<Bytes> for Stream<SendStream, R> {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        while let Some(unsent) = self.unsent.as_mut().filter(|unsent| unsent.has_remaining()) {
            let written = ready!(Pin::new(&mut self.send).poll_write(cx, unsent.chunk())).map_err(stream_error)?;
            unsent.advance(written);
        }
        Poll::Ready(Ok(()))
    }

    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, data: T) -> Result<(), StreamErrorIncoming> {
        self.unsent = Some(data.into());
        Ok(())
    }

    fn poll_finish(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        Poll::Ready(self.send.finish().map_err(stream_error))
    }

    fn reset(&mut self, code: u64) {
        let _already_closed = self.send.reset(error_code(code));
    }

    fn send_id(&self) -> StreamId {
        stream_id(self.send.id())
    }
}

impl<S> quic::RecvStream for Stream<S, RecvStream> {
    type Buf = Bytes;

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        let mut buffer = [0; READ_SIZE];
        let read = ready!(self.recv.poll_read(cx, &mut buffer)).map_err(stream_error)?;
        Poll::Ready(Ok((read > 0).then(|| Bytes::copy_from_slice(&buffer[..read]))))
    }

    fn stop_sending(&mut self, code: u64) {
        let _already_closed = self.recv.stop(error_code(code));
    }

    fn recv_id(&self) -> StreamId {
        stream_id(self.recv.id())
    }
}

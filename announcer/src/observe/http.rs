//! Serves `/metrics`, `/healthz` and `/readyz` on the address of `--listen`.

use std::{future::ready, net::SocketAddr, time::Duration};

use axum::{
    Router,
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use tokio::net::TcpListener;

use super::{Observer, Query, connections, exposition::negotiate};

/// Delay before retrying to bind the listen address.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs the HTTP server until the agent exits. If the port is in use, reports the error and keeps retrying.
pub async fn serve(listen: SocketAddr, observer: Observer) {
    let app = Router::new()
        .route("/metrics", get(metrics))
        .route(
            "/healthz",
            get(|State(observer): State<Observer>| async move { health_response(observer.health.alive()) }),
        )
        .route(
            "/readyz",
            get(|State(observer): State<Observer>| async move { health_response(observer.health.ready()) }),
        )
        .with_state(observer.clone());
    loop {
        let error = match TcpListener::bind(listen).await {
            Ok(socket) => {
                observer.health.set_listen_error(None);
                let slots = connections::Slots::new(connections::MAX_CONNECTIONS, connections::MAX_CONNECTIONS);
                connections::serve(socket, app, slots, connections::CONNECTION_TIMEOUT, |stream| ready(Ok(stream)))
                    .await
            }
            Err(error) => error,
        };
        observer.health.set_listen_error(Some(format!(
            "cannot serve metrics on {listen}: {error}; free the port, or choose another with --listen"
        )));
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

pub(super) async fn metrics(State(observer): State<Observer>, headers: HeaderMap) -> Response {
    let readings = match observer.query(Query::Readings).await {
        Ok(readings) => readings,
        Err(error) => return unavailable(&error),
    };
    // With 10,000 VIPs, the text has several megabytes. Encoding it on a worker thread would delay the watches.
    let response = tokio::task::spawn_blocking(move || match observer.metrics.encode(readings) {
        Ok(text) => {
            let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
            let (kind, text) = negotiate(accept, text);
            ([(header::CONTENT_TYPE, kind)], text).into_response()
        }
        Err(error) => unavailable(&error),
    });
    response.await.unwrap_or_else(|error| unavailable(&error))
}

fn health_response(health: Result<(), String>) -> Response {
    match health {
        Ok(()) => "ok\n".into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

fn unavailable(error: &dyn std::error::Error) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response()
}

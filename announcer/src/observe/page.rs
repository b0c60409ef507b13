//! The status page: a read-only HTML view of `announcer status` and `announcer top`.
//!
//! The page lists Services, so it is served only on loopback, where `kubectl port-forward` can reach it.

use std::{net::IpAddr, pin::pin, time::Duration};

use axum::{
    Json, Router,
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header, uri::Authority},
    middleware::{self, Next},
    response::{Html, IntoResponse, Response},
    routing::get,
};
use futures::StreamExt;
use ring::rand::{SecureRandom, SystemRandom};
use serde::Serialize;

use super::{NoResponse, Observer, http::unavailable, status::Status, top::Top};

const PAGE: &str = include_str!("page.html");
/// Placeholder for the Content Security Policy nonce in the status page's HTML. It is replaced with a random value, so
/// that the browser runs only the page's own scripts.
const NONCE: &str = "NONCE";
/// Interval over which the traffic rates on the status page are averaged.
const INTERVAL: Duration = Duration::from_secs(1);

/// The data shown on the status page.
#[derive(Debug, Serialize)]
struct Overview {
    status: Status,
    top: Top,
}

/// Returns the HTTP routes for the status page (`/`) and its data (`/overview`). `listen` is the server's listen
/// address.
pub(super) fn routes(listen: IpAddr) -> Router<Observer> {
    let guard = middleware::from_fn(move |request: Request, next: Next| async move {
        match refusal(listen, request.headers()) {
            Some(why) => (StatusCode::FORBIDDEN, format!("{why}\n")).into_response(),
            None => next.run(request).await,
        }
    });
    Router::new().route("/", get(page)).route("/overview", get(overview)).route_layer(guard)
}

/// Returns the reason for denying a status page request, or `None` if it is allowed.
fn refusal(listen: IpAddr, headers: &HeaderMap) -> Option<&'static str> {
    if !listen.is_loopback() {
        return Some(
            "the status page is served only if --listen is a loopback address (the default); use `kubectl \
             port-forward` to access the page",
        );
    }
    // Prevent DNS rebinding: any site can make its host name resolve to the user's own machine.
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()?.parse::<Authority>().ok());
    let is_own = host.is_some_and(|host| {
        let name = host.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
    });
    (!is_own).then_some("invalid Host header; open this page at http://localhost:PORT")
}

async fn page() -> Response {
    let mut random = [0; 16];
    if SystemRandom::new().fill(&mut random).is_err() {
        return (StatusCode::SERVICE_UNAVAILABLE, "cannot generate random numbers\n").into_response();
    }
    let nonce = format!("{:032x}", u128::from_ne_bytes(random));
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    );
    let mut response = Html(PAGE.replace(NONCE, &nonce)).into_response();
    let headers = response.headers_mut();
    // Plain text by construction.
    headers.extend(HeaderValue::try_from(policy).ok().map(|policy| (header::CONTENT_SECURITY_POLICY, policy)));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    no_store(response)
}

async fn overview(State(observer): State<Observer>) -> Response {
    match pin!(observer.top(INTERVAL)).next().await.unwrap_or(Err(NoResponse)) {
        Ok((top, status)) => no_store(Json(Overview { status, top }).into_response()),
        Err(error) => unavailable(&error),
    }
}

fn no_store(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_page_requires_loopback_and_rejects_dns_rebinding() {
        let refused = |listen: &str, host: &str| {
            let headers = HeaderMap::from_iter([(header::HOST, HeaderValue::from_str(host).unwrap())]);
            refusal(listen.parse().unwrap(), &headers)
        };
        for host in ["localhost:7962", "LOCALHOST", "127.0.0.1:8080", "[::1]:7962"] {
            assert_eq!(refused("127.0.0.1", host), None, "{host}");
        }
        for host in ["rebound.example.com:7962", "localhost.example.com", "", "127.0.0.1.example.com"] {
            assert!(refused("::1", host).is_some(), "{host}");
        }
        assert!(refused("0.0.0.0", "localhost:7962").is_some());
        assert!(refusal("127.0.0.1".parse().unwrap(), &HeaderMap::new()).is_some());
    }

    #[tokio::test]
    async fn status_page_is_self_contained_with_strict_csp() {
        let response = page().await;
        let policy = response.headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap().to_owned();
        let nonce = policy.split("'nonce-").nth(1).unwrap().split('\'').next().unwrap();
        assert!(policy.starts_with("default-src 'none'; ") && nonce.len() == 32, "{policy}");
        assert_eq!(PAGE.matches(&format!("nonce=\"{NONCE}\"")).count(), PAGE.matches(NONCE).count());
        for from_elsewhere in ["src=", "href=", "http:", "https:", "@import", "url(", "innerHTML", " style="] {
            assert!(!PAGE.contains(from_elsewhere), "{from_elsewhere}");
        }
    }
}

//! The dashboard's HTTP routes, and their protection from other web sites.

use std::{net::IpAddr, sync::Arc};

use axum::{
    Json, Router,
    extract::{Path, Request},
    http::{HeaderMap, HeaderValue, StatusCode, header, uri::Authority},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};

use super::{cluster::ClusterReader, traffic::TrafficRecorder};

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// The path, content type and content of each file of the page.
const ASSETS: [(&str, &str, &str); 12] = [
    ("/", "text/html; charset=utf-8", include_str!("assets/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("/style.css", "text/css; charset=utf-8", include_str!("assets/style.css")),
    ("/main.js", SCRIPT, include_str!("assets/main.js")),
    ("/details.js", SCRIPT, include_str!("assets/details.js")),
    ("/dom.js", SCRIPT, include_str!("assets/dom.js")),
    ("/format.js", SCRIPT, include_str!("assets/format.js")),
    ("/model.js", SCRIPT, include_str!("assets/model.js")),
    ("/panels.js", SCRIPT, include_str!("assets/panels.js")),
    ("/path.js", SCRIPT, include_str!("assets/path.js")),
    ("/services.js", SCRIPT, include_str!("assets/services.js")),
    ("/traffic.js", SCRIPT, include_str!("assets/traffic.js")),
];

/// Headers of every response. With Trusted Types and no policy, the browser rejects any attempt to parse a string as
/// HTML, so text from the cluster cannot become markup.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

/// Returns the routes of the page and its data. All of them are read-only.
pub(super) fn routes(cluster: Arc<ClusterReader>, traffic: Arc<TrafficRecorder>) -> Router {
    let mut router = Router::new()
        .route("/api/cluster", get(move || async move { Json(cluster.get().await) }))
        .route("/api/traffic/{after}", get(move |Path(after): Path<u64>| async move { Json(traffic.get(after)) }))
        .layer(middleware::from_fn(reject_other_sites));
    for (path, content_type, content) in ASSETS {
        router = router.route(path, get(move || async move { ([(header::CONTENT_TYPE, content_type)], content) }));
    }
    router.layer(middleware::from_fn(guard))
}

async fn guard(request: Request, next: Next) -> Response {
    let mut response = if is_local_host(request.headers()) {
        next.run(request).await
    } else {
        (StatusCode::FORBIDDEN, "invalid Host header; open this page at http://localhost:PORT\n").into_response()
    };
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Another site cannot read a response, but its request would still run commands with the user's credentials.
async fn reject_other_sites(request: Request, next: Next) -> Response {
    match request.headers().get("sec-fetch-site") {
        Some(site) if site != "same-origin" && site != "none" => StatusCode::FORBIDDEN.into_response(),
        _ => next.run(request).await,
    }
}

/// Prevents DNS rebinding: any site can make its own host name resolve to loopback. The port is not checked, because an
/// SSH tunnel may change it.
fn is_local_host(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()?.parse::<Authority>().ok());
    host.is_some_and(|host| {
        let name = host.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_host_headers_are_accepted() {
        let accepts = |host| is_local_host(&HeaderMap::from_iter([(header::HOST, HeaderValue::from_static(host))]));
        for host in ["localhost:7962", "LOCALHOST", "127.0.0.1:8080", "[::1]:7962"] {
            assert!(accepts(host), "{host}");
        }
        for host in ["rebound.example.com:7962", "localhost.example.com", "", "127.0.0.1.example.com", "0.0.0.0"] {
            assert!(!accepts(host), "{host}");
        }
        assert!(!is_local_host(&HeaderMap::new()));
    }

    #[test]
    fn assets_load_nothing_external_and_never_parse_html() {
        for (path, _, content) in ASSETS {
            let content = content.replace("http://www.w3.org/2000/svg", "");
            for forbidden in ["http:", "https:", "@import", "innerHTML", "outerHTML", "insertAdjacentHTML", " style="] {
                assert!(!content.contains(forbidden), "{path} contains {forbidden}");
            }
        }
    }
}

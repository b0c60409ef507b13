//! Client middleware that counts API server requests for the metrics.

use std::{
    fmt,
    sync::Arc,
    task::{Context, Poll},
};

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use tower::Service;

/// Callback invoked once per API request, with the HTTP method and the response's status code and headers. The second
/// argument is `None` if no response was received.
pub type RequestCounter = Arc<dyn Fn(&Method, Option<(StatusCode, &HeaderMap)>) + Send + Sync>;

/// Client middleware that reports each request to a [`RequestCounter`].
#[derive(Clone)]
pub(super) struct CountRequests<S> {
    pub(super) inner: S,
    pub(super) count: RequestCounter,
}

impl<S> fmt::Debug for CountRequests<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CountRequests").finish_non_exhaustive()
    }
}

impl<S, A, B> Service<Request<A>> for CountRequests<S>
where
    S: Service<Request<A>, Response = Response<B>>,
    S::Future: Send + 'static,
{
    type Response = Response<B>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<A>) -> Self::Future {
        let (method, count) = (request.method().clone(), Arc::clone(&self.count));
        let response = self.inner.call(request);
        response
            .inspect(move |response| {
                count(&method, response.as_ref().ok().map(|response| (response.status(), response.headers())));
            })
            .boxed()
    }
}

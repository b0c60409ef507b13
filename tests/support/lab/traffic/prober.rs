use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    thread::JoinHandle,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, anyhow};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{Response, STALL_ALLOWANCE, StopGuard, block_on, request::is_delivered_without_loss};
use crate::support::{lab::Namespace, wait::wait_for};

/// A client that opens a new connection at a fixed interval, without waiting for earlier requests.
#[derive(Debug)]
pub struct Prober {
    stop: StopGuard,
    seen: Arc<Mutex<Vec<Probe>>>,
    thread: JoinHandle<anyhow::Result<()>>,
}

/// The timing and result of one request.
#[derive(Debug, Clone)]
pub struct Probe {
    pub begun: Instant,
    pub took: Duration,
    /// The response, or the reason for the failure.
    pub result: Result<Response, String>,
}

impl Prober {
    /// Starts sending requests in the background. A request counts as lost if it takes longer than `timeout` to
    /// connect, or to deliver the request. With a timeout below one second, a single lost SYN fails the request.
    #[must_use]
    pub fn start(from: &Namespace, to: SocketAddr, pace: Duration, timeout: Duration) -> Self {
        let stop = StopGuard::default();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let (stopped, probes) = (stop.signal(), Arc::clone(&seen));
        let thread = from.spawn(move || {
            block_on(async move {
                let mut tick = tokio::time::interval(pace);
                let mut under_way = tokio::task::JoinSet::new();
                while !stopped.is_set() {
                    tick.tick().await;
                    let probes = Arc::clone(&probes);
                    under_way.spawn(async move {
                        let probe = probe(to, timeout).await;
                        probes.lock().unwrap_or_else(PoisonError::into_inner).push(probe);
                    });
                    while under_way.try_join_next().is_some() {}
                }
                under_way.join_all().await;
            })
        });
        Self { stop, seen, thread }
    }

    /// Returns the completed requests, ordered by start time.
    #[must_use]
    pub fn so_far(&self) -> ProberReport {
        let mut probes = self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone();
        probes.sort_by_key(|p| p.begun);
        ProberReport { probes }
    }

    /// Number of requests that have succeeded or failed.
    #[must_use]
    pub fn made(&self) -> usize {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Waits until `count` more requests have succeeded or failed.
    pub fn wait_more(&self, count: usize) -> anyhow::Result<()> {
        let before = self.made();
        wait_for("more requests complete", Duration::from_secs(60), || Ok(self.made() >= before + count))
    }

    /// Start time of the most recent lost request.
    #[must_use]
    pub fn last_lost(&self) -> Option<Instant> {
        let probes = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        probes.iter().filter(|probe| probe.result.is_err()).map(|probe| probe.begun).max()
    }

    pub fn finish(self) -> anyhow::Result<ProberReport> {
        drop(self.stop);
        let Self { seen, thread, .. } = self;
        thread.join().map_err(|_| anyhow::anyhow!("the prober panicked"))??;
        let mut probes = std::mem::take(&mut *seen.lock().unwrap_or_else(PoisonError::into_inner));
        probes.sort_by_key(|p| p.begun);
        Ok(ProberReport { probes })
    }
}

async fn probe(to: SocketAddr, timeout: Duration) -> Probe {
    let begun = Instant::now();
    let result = http_get(to, timeout).await.map_err(|error| format!("{error:#}"));
    Probe { begun, took: begun.elapsed(), result }
}

/// Sends one request. The timeouts apply to what the kernels do, so that a client or server process that the machine
/// does not schedule for a while is not mistaken for packet loss.
async fn http_get(to: SocketAddr, timeout: Duration) -> anyhow::Result<Response> {
    let no_answer = || anyhow!("no answer within {timeout:?}");
    let connected = tokio::time::timeout(timeout, TcpStream::connect(to)).await;
    let mut stream = connected.map_err(|_| no_answer())?.context("connecting")?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.context("sending the request")?;
    let mut text = Vec::new();
    for wait in [timeout, STALL_ALLOWANCE] {
        if let Ok(read) = tokio::time::timeout(wait, stream.read_to_end(&mut text)).await {
            read.context("reading the answer")?;
            return Response::parse(&String::from_utf8_lossy(&text));
        }
        if !is_delivered_without_loss(&stream) {
            break;
        }
    }
    Err(no_answer())
}

/// The results of a [`Prober`].
#[derive(Debug, Clone)]
pub struct ProberReport {
    pub probes: Vec<Probe>,
}

impl ProberReport {
    /// Returns the requests that got no response.
    #[must_use]
    pub fn lost(&self) -> Vec<&Probe> {
        self.probes.iter().filter(|p| p.result.is_err()).collect()
    }

    /// Returns the longest period in which every request failed, or zero if none failed.
    #[must_use]
    pub fn longest_outage(&self) -> Duration {
        let mut longest = Duration::ZERO;
        let mut since = None;
        for probe in &self.probes {
            match (&probe.result, since) {
                (Err(_), None) => since = Some(probe.begun),
                (Err(_), Some(_)) => {}
                (Ok(_), Some(start)) => {
                    longest = longest.max(probe.begun - start);
                    since = None;
                }
                (Ok(_), None) => {}
            }
        }
        match (since, self.probes.last()) {
            (Some(start), Some(last)) => longest.max(last.begun + last.took - start),
            _ => longest,
        }
    }

    /// Returns the length of the longest period in which some or all requests were lost.
    ///
    /// A period starts with a lost request. It ends with a successful request, provided that no further request is lost
    /// within the duration `calm`.
    #[must_use]
    pub fn longest_disruption(&self, calm: Duration) -> Duration {
        let mut longest = Duration::ZERO;
        // The start of the current period of loss, and its end as known so far.
        let mut disruption: Option<(Instant, Instant)> = None;
        for (at, probe) in self.probes.iter().enumerate().filter(|(_, probe)| probe.result.is_err()) {
            let over = self.probes[at..].iter().find(|later| later.result.is_ok());
            let end = over.map_or_else(|| self.probes.last().map_or(probe.begun, |p| p.begun + p.took), |p| p.begun);
            let since =
                disruption.filter(|(_, last)| probe.begun - *last < calm).map_or(probe.begun, |(since, _)| since);
            disruption = Some((since, end));
            longest = longest.max(end - since);
        }
        longest
    }

    /// Number of responses per pod.
    #[must_use]
    pub fn pods(&self) -> std::collections::BTreeMap<String, usize> {
        let mut pods = std::collections::BTreeMap::new();
        for answer in self.probes.iter().filter_map(|p| p.result.as_ref().ok()) {
            *pods.entry(answer.pod.clone()).or_default() += 1;
        }
        pods
    }

    /// Formats the periods of loss in wall-clock time, such as "12:00:01.230 to 12:00:03.100 (80)". Losses less than
    /// half a second apart are merged.
    #[must_use]
    pub fn lost_when(&self) -> String {
        let mut spans: Vec<(Instant, Instant, usize)> = Vec::new();
        for probe in self.lost() {
            match spans.last_mut() {
                Some((_, last, count)) if probe.begun - *last < Duration::from_millis(500) => {
                    (*last, *count) = (probe.begun, *count + 1);
                }
                _ => spans.push((probe.begun, probe.begun, 1)),
            }
        }
        let (now, clock) = (Instant::now(), SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
        let time = |at: Instant| {
            let at = clock.saturating_sub(now - at);
            let (seconds, millis) = (at.as_secs(), at.subsec_millis());
            format!("{:02}:{:02}:{:02}.{millis:03}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
        };
        let spans = spans.into_iter().map(|(from, to, count)| format!("{} to {} ({count})", time(from), time(to)));
        spans.collect::<Vec<_>>().join(", ")
    }

    /// Formats the numbers of requests and losses, the longest outage, the slowest request and the errors.
    #[must_use]
    pub fn summary(&self) -> String {
        let slowest = self.probes.iter().map(|p| p.took).max().unwrap_or_default();
        let reasons: std::collections::BTreeSet<&str> =
            self.probes.iter().filter_map(|p| p.result.as_ref().err().map(String::as_str)).collect();
        format!(
            "{} requests, {} lost, longest outage {:.2} s, slowest {} ms {}",
            self.probes.len(),
            self.lost().len(),
            self.longest_outage().as_secs_f64(),
            slowest.as_millis(),
            reasons.into_iter().collect::<Vec<_>>().join("; ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a report from a string with one character per request: `.` for a success and `x` for a loss. Requests
    /// start 20 ms apart and take 5 ms each.
    fn report(requests: &str) -> ProberReport {
        let zero = Instant::now();
        let answer = Response { pod: "p".to_owned(), client: ([10, 0, 0, 1], 1).into() };
        let probe = |(number, what): (usize, char)| Probe {
            begun: zero + Duration::from_millis(20) * u32::try_from(number).unwrap(),
            took: Duration::from_millis(5),
            result: if what == '.' { Ok(answer.clone()) } else { Err("lost".to_owned()) },
        };
        ProberReport { probes: requests.chars().enumerate().map(probe).collect() }
    }

    #[test]
    fn outage_lasts_from_first_lost_request_to_next_successful_one() {
        for (requests, outage) in [("..", 0), (".xx.x.", 40), (".xx", 25)] {
            assert_eq!(report(requests).longest_outage().as_millis(), outage, "{requests}");
        }
    }

    #[test]
    fn losses_close_in_time_are_reported_as_one_period() {
        let when = report(&format!(".xx.x{}x.", ".".repeat(30))).lost_when();
        let counts: Vec<&str> = when.split(", ").filter_map(|span| span.split(['(', ')']).nth(1)).collect();
        assert_eq!(counts, ["3", "1"], "{when}");
    }

    #[test]
    fn nearby_packet_losses_are_measured_as_one_disruption() {
        let calm = Duration::from_millis(100);
        for (requests, disruption) in
            [("..", 0), (".x.xx..x...", 140), ("x..........xx.", 40), (".x.x", 45), ("xxx", 45)]
        {
            assert_eq!(report(requests).longest_disruption(calm).as_millis(), disruption, "{requests}");
        }
    }
}

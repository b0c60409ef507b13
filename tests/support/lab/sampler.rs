//! Samples which nodes answer ARP for an address over time.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use announcer_core::state::Mac;
use anyhow::Context;

use super::{
    Namespace,
    wire::{link, open_with, parse, request},
};

/// Sends periodic ARP requests for an address in the background.
///
/// Run the sampler on a machine that sends no other traffic to the address. The machine's kernel also receives the ARP
/// replies, which could affect that traffic.
#[derive(Debug)]
pub struct ArpSampler {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<Answers>>,
}

impl ArpSampler {
    /// Starts sending ARP requests at the interval `pace`. The same interval is the timeout for the replies to each
    /// request.
    pub fn start(requester: &Namespace, address: Ipv4Addr, pace: Duration) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let (ready, begun) = mpsc::channel();
        let thread = requester.spawn(move || {
            let link = link()?;
            let (mut send, mut receive) = open_with(&link, pace / 4)?;
            let (own, frame) = request(&link, address)?;
            let mut samples = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let mut sample = Sample { at: Instant::now(), answers: Vec::new() };
                send.send_to(&frame, None).context("no room to send")??;
                while sample.at.elapsed() < pace {
                    let seen = match receive.next() {
                        Ok(frame) => parse(frame),
                        Err(error) if error.kind() == ErrorKind::TimedOut => None,
                        Err(error) => return Err(error).context("reading from the link"),
                    };
                    let answer = seen.filter(|seen| !seen.request && (seen.sender, seen.target) == (address, own));
                    sample.answers.extend(answer.map(|answer| answer.sender_mac));
                }
                samples.push(sample);
                let _ = ready.send(());
            }
            Ok(Answers::new(samples, Instant::now()))
        });
        // A startup error is returned by `finish`.
        let _ = begun.recv();
        Ok(Self { stop, thread })
    }

    /// Stops sampling and returns the results.
    pub fn finish(self) -> anyhow::Result<Answers> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow::anyhow!("the ARP sampler panicked"))?
    }
}

/// One ARP request, with the MAC address of each reply that arrived before the next request.
#[derive(Debug, Clone)]
struct Sample {
    at: Instant,
    answers: Vec<Mac>,
}

/// The replies to each ARP request.
#[derive(Debug, Clone)]
pub struct Answers {
    samples: Vec<Sample>,
    end: Instant,
}

impl Answers {
    fn new(mut samples: Vec<Sample>, end: Instant) -> Self {
        // Attribute a duplicate reply to the previous request, because a loaded machine delays frames.
        for at in (1..samples.len()).rev() {
            let (before, after) = samples.split_at_mut(at);
            let (Some(before), Some(now)) = (before.last_mut(), after.first_mut()) else { continue };
            let given: BTreeSet<Mac> = before.answers.iter().copied().collect();
            let mut kept = BTreeSet::new();
            let late = now.answers.extract_if(.., |mac| !kept.insert(*mac) && !given.contains(mac));
            before.answers.extend(late);
        }
        Self { samples, end }
    }

    /// Total time during which no node replied.
    #[must_use]
    pub fn unanswered(&self) -> Duration {
        self.time(|answering| answering == 0)
    }

    /// Total time during which several nodes replied.
    #[must_use]
    pub fn by_several(&self) -> Duration {
        self.time(|answering| answering > 1)
    }

    /// Returns the sequence of MAC addresses that answered, in chronological order and without consecutive duplicates.
    /// Only requests that exactly one MAC address answered are considered.
    #[must_use]
    pub fn in_turn(&self) -> Vec<Mac> {
        let alone = self.samples.iter().map(Sample::answering).filter(|answering| answering.len() == 1);
        let mut turns: Vec<Mac> = alone.flatten().collect();
        turns.dedup();
        turns
    }

    /// Formats a summary, such as "02:19:96:00:00:0b answered; none for 0.00 s, several for 0.00 s of 3.20 s".
    #[must_use]
    pub fn summary(&self) -> String {
        let turns: Vec<String> = self.in_turn().iter().map(Mac::to_string).collect();
        let [none, several, all] =
            [self.unanswered(), self.by_several(), self.time(|_| true)].map(|time| time.as_secs_f64());
        let turns = turns.join(", then ");
        format!("{turns} answered; none for {none:.2} s, several for {several:.2} s of {all:.2} s")
    }

    /// Returns the total time during which the number of ARP responders satisfied the predicate `holds`.
    fn time(&self, holds: impl Fn(usize) -> bool) -> Duration {
        let ends = self.samples.iter().skip(1).map(|next| next.at).chain([self.end]);
        let all = self.samples.iter().zip(ends);
        all.filter(|(sample, _)| holds(sample.answering().len())).map(|(sample, end)| end - sample.at).sum()
    }
}

impl Sample {
    fn answering(&self) -> BTreeSet<Mac> {
        self.answers.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const B: Mac = Mac([2, 0, 0, 0, 0, 2]);

    /// Builds results with one request every 10 ms.
    fn answers(answers: &[&[Mac]]) -> Answers {
        let zero = Instant::now();
        let at = |number: usize| zero + Duration::from_millis(10) * u32::try_from(number).unwrap();
        let samples =
            answers.iter().enumerate().map(|(n, macs)| Sample { at: at(n), answers: macs.to_vec() }).collect();
        Answers::new(samples, at(answers.len()))
    }

    fn times(seen: &Answers) -> [u128; 2] {
        [seen.unanswered().as_millis(), seen.by_several().as_millis()]
    }

    #[test]
    fn arp_sampler_measures_time_without_responder_and_with_duplicate_responders() {
        let seen = answers(&[&[A], &[], &[], &[B], &[A, B], &[B]]);
        assert_eq!(times(&seen), [20, 10]);
        assert_eq!(seen.in_turn(), [A, B]);
    }

    #[test]
    fn delayed_arp_reply_is_attributed_to_earlier_request() {
        assert_eq!(times(&answers(&[&[A], &[], &[], &[A, A, A], &[A]])), [0, 0]);
        assert_eq!(times(&answers(&[&[], &[A, B, A, B]])), [0, 20]);
        // Two replies from one machine count as one responder, and a lost reply stays missing.
        assert_eq!(times(&answers(&[&[], &[], &[A, A]])), [10, 0]);
    }
}

//! Content negotiation for the metrics exposition formats.

use std::fmt::Write as _;

/// The `Content-Type` of [OpenMetrics 1.0](https://prometheus.io/docs/specs/om/open_metrics_spec/).
const OPENMETRICS: &str = "application/openmetrics-text";

/// Returns the `Content-Type` and the metrics in the format that the `Accept` header selects: OpenMetrics if it is
/// preferred, otherwise the Prometheus text format.
pub(super) fn negotiate(accept: Option<&str>, openmetrics: String) -> (&'static str, String) {
    if accept.is_some_and(|accept| weight(accept, OPENMETRICS) >= weight(accept, "text/plain").max(f32::MIN_POSITIVE)) {
        ("application/openmetrics-text; version=1.0.0; charset=utf-8", openmetrics)
    } else {
        ("text/plain; version=0.0.4; charset=utf-8", prometheus_text(&openmetrics))
    }
}

/// Returns the highest quality value that an `Accept` header assigns to a media type (RFC 9110 section 12.4.2), or 0 if
/// the type is not listed.
fn weight(accept: &str, media_type: &str) -> f32 {
    let of_range = |range: &str| {
        let mut parts = range.split(';').map(str::trim);
        let is_it = parts.next() == Some(media_type);
        is_it.then(|| parts.find_map(|part| part.strip_prefix("q=")?.parse().ok()).unwrap_or(1.0))
    };
    accept.split(',').filter_map(of_range).fold(0.0, f32::max)
}

/// Converts OpenMetrics to [text format 0.0.4](https://prometheus.io/docs/instrumenting/exposition_formats/).
///
/// The samples are unchanged. The metric names in the `HELP` and `TYPE` lines get the same suffix as their samples,
/// such as `_total`. The `UNIT` and `EOF` lines are dropped.
fn prometheus_text(openmetrics: &str) -> String {
    let mut text = String::with_capacity(openmetrics.len());
    let mut help = "";
    for line in openmetrics.lines() {
        let family = |prefix| line.strip_prefix(prefix).and_then(|rest: &str| rest.split_once(' '));
        if let Some((_, words)) = family("# HELP ") {
            help = words;
        } else if let Some((name, kind)) = family("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            // Writing to a String cannot fail.
            let _ = writeln!(text, "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}");
        } else if !line.starts_with('#') {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const METRICS: &str = "# HELP a_packets Packets.\n# TYPE a_packets counter\na_packets_total{outcome=\"pass\"} 7\n\
                           # HELP a_plan_seconds Time.\n# TYPE a_plan_seconds histogram\n# UNIT a_plan_seconds seconds\n\
                           a_plan_seconds_sum 0.5\n# HELP a_build Version.\n# TYPE a_build info\n\
                           a_build_info{version=\"1\"} 1\n# EOF\n";

    #[test]
    fn accept_header_selects_exposition_format() {
        let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2,*/*;q=0.1";
        assert_eq!(negotiate(Some(prometheus), METRICS.to_owned()).1, METRICS);
        let text = "# HELP a_packets_total Packets.\n# TYPE a_packets_total counter\na_packets_total{outcome=\"pass\"} 7\n\
                    # HELP a_plan_seconds Time.\n# TYPE a_plan_seconds histogram\na_plan_seconds_sum 0.5\n\
                    # HELP a_build_info Version.\n# TYPE a_build_info gauge\na_build_info{version=\"1\"} 1\n";
        for accept in [None, Some("*/*"), Some("text/plain"), Some("application/openmetrics-text; q=0.3, text/plain")] {
            assert_eq!(
                negotiate(accept, METRICS.to_owned()),
                ("text/plain; version=0.0.4; charset=utf-8", text.to_owned())
            );
        }
    }
}

//! Rewrites the API server's responses so that kube and k8s-openapi can parse them.
//!
//! The API server stores and returns JSON that these crates reject, and a tenant can write most of it. One such value
//! would fail a whole list. kube rejects invalid UTF-8 before it calls any `Deserialize` implementation, so the repair
//! belongs in the transport, where it also covers every kind and every verb.
//!
//! | The API server returns | Replacement |
//! | --- | --- |
//! | `managedFields`, which announcer does not use. Its `fieldsV1` is raw JSON, with any depth, number and escape. | `null` |
//! | Invalid UTF-8 | U+FFFD |
//! | A time that jiff rejects, such as one after 9999-12-30T22:00:00Z or with a negative year | The Unix epoch |
//! | `null` for Go's zero time, in a field that k8s-openapi requires | The Unix epoch |
//! | Up to 10,000 levels of nesting, in a custom resource without a schema | `null` beyond 64 levels |
//! | A map key that serde_json reserves, as in the selector of a CiliumNetworkPolicy | An empty string |

use std::io;

use futures::{
    AsyncBufReadExt, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use http::{Response, header::CONTENT_TYPE};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// Maximum nesting of arrays and objects. serde_json fails at 128 levels.
const MAX_DEPTH: usize = 64;
const MANAGED_FIELDS: &str = r#""managedFields":"#;
/// The times that k8s-openapi requires: that of a condition, and that of an Event's series.
const REQUIRED_TIMES: [&str; 2] = [r#""lastTransitionTime":"#, r#""lastObservedTime":"#];
/// serde_json parses the value of this key as nested JSON text.
const RESERVED_KEY: &str = r#""$serde_json::private::RawValue""#;
const EPOCH: &str = r#""1970-01-01T00:00:00Z""#;

pub(super) type RepairedBody = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;

/// Applies [`line()`] to each line of a JSON response. Other responses, such as a pod's log, are not modified.
pub(super) fn response(response: Response<Incoming>) -> Response<RepairedBody> {
    let content_type = response.headers().get(CONTENT_TYPE);
    let is_json = content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/json"));
    response.map(|body| {
        let reader = body.into_data_stream().map_err(io::Error::other).into_async_read();
        let frames = stream::try_unfold(reader, move |mut reader| async move {
            let mut bytes = Vec::new();
            if reader.read_until(b'\n', &mut bytes).await? == 0 {
                return io::Result::Ok(None);
            }
            if is_json {
                bytes = line(&bytes).into_bytes();
            }
            Ok(Some((Frame::data(Bytes::from(bytes)), reader)))
        });
        StreamBody::new(frames.boxed())
    })
}

/// Repairs one line of a response. The API server writes each object, list and watch event as one line. Text from a
/// syntax error onwards is kept, so that the parser reports the error.
#[must_use]
pub fn line(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut rest: &str = &text;
    let mut repaired = String::new();
    let mut depth = 0_usize;
    // Outside a string, `n` occurs only in `null`.
    while let Some(start) = rest.find(['"', 'n', '{', '[', '}', ']']) {
        repaired.push_str(&rest[..start]);
        rest = &rest[start..];
        let is_dropped = rest.starts_with(['{', '[']) && (depth == MAX_DEPTH || repaired.ends_with(MANAGED_FIELDS));
        let token = if is_dropped || rest.starts_with(['"', 'n']) { first_value(rest) } else { rest.get(..1) };
        let Some(token) = token else { break };
        rest = &rest[token.len()..];
        match token {
            "{" | "[" => depth += 1,
            "}" | "]" => depth = depth.saturating_sub(1),
            _ => {}
        }
        let replacement = match token {
            _ if is_dropped => "null",
            RESERVED_KEY => r#""""#,
            "null" if REQUIRED_TIMES.into_iter().any(|key| repaired.ends_with(key)) => EPOCH,
            _ if is_unparsable_time(token.trim_matches('"')) => EPOCH,
            _ => token,
        };
        repaired.push_str(replacement);
    }
    repaired.push_str(rest);
    with_type_first(&repaired).unwrap_or(repaired)
}

/// Returns the JSON value at the start of `text`. serde_json skips it without recursion, and checks only its syntax.
fn first_value(text: &str) -> Option<&str> {
    <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(text)).ok().map(RawValue::get)
}

/// Whether `text` has the form of an RFC 3339 time, but jiff rejects it. No name, label or IP address has that form.
fn is_unparsable_time(text: &str) -> bool {
    text.len() >= "1970-01-01T00:00:00Z".len()
        && text.bytes().all(|byte| b"0123456789+-:.,TtZz".contains(&byte))
        && text.contains(':')
        && text.contains(['T', 't'])
        && text.parse::<Timestamp>().is_err()
}

/// Reorders a watch event whose keys a proxy has sorted. Returns `None` for any other line.
///
/// If `object` precedes `type`, serde buffers the object in a form from which its text cannot be recovered.
fn with_type_first(line: &str) -> Option<String> {
    #[derive(Serialize, Deserialize)]
    struct WatchEvent {
        r#type: String,
        object: Box<RawValue>,
    }

    if !line.starts_with(r#"{"object""#) {
        return None;
    }
    let event: WatchEvent = serde_json::from_str(line).ok()?;
    Some(serde_json::to_string(&event).ok()? + "\n")
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::{apps::v1::DaemonSet, core::v1::Service, events::v1::Event};
    use kube::api::{DynamicObject, ObjectList};
    use rstest::rstest;
    use serde::de::DeserializeOwned;

    use super::*;

    /// Parses a list of `item` and an ordinary object, and returns the first. Asserts that the repair was necessary.
    fn listed<K: DeserializeOwned + Clone>(item: &[u8]) -> K {
        let list =
            [br#"{"kind":"List","apiVersion":"v1","items":["#.as_slice(), item, br#",{"metadata":{}}]}"#].concat();
        assert!(serde_json::from_slice::<ObjectList<K>>(&list).is_err());
        let mut items = serde_json::from_str::<ObjectList<K>>(&line(&list)).unwrap().items;
        assert_eq!(items.len(), 2);
        items.remove(0)
    }

    fn nested(depth: usize) -> String {
        format!("{}{{}}{}", r#"{"f:a":"#.repeat(depth), "}".repeat(depth))
    }

    #[test]
    fn managed_fields_are_dropped_whatever_they_contain() {
        let deep = format!(r#""fieldsV1":{}"#, nested(9_000));
        let entries: [&[u8]; 5] = [
            br#""time":"9999-12-31T23:59:59Z""#,
            br#""fieldsV1":{"f:\ud800":{}}"#,
            br#""fieldsV1":{"f:]":1e999}"#,
            b"\"fieldsV1\":{\"f:\xff\":{}}",
            deep.as_bytes(),
        ];
        for entry in entries {
            let item = [br#"{"metadata":{"managedFields":[{"#.as_slice(), entry, br#"}],"name":"web"}}"#].concat();
            let metadata = listed::<Service>(&item).metadata;
            assert_eq!((metadata.name.as_deref(), metadata.managed_fields), (Some("web"), None));
        }
    }

    #[rstest]
    #[case(r#""9999-12-31T23:59:59Z""#)]
    #[case(r#""10000-01-01T22:59:59Z""#)]
    #[case(r#""-0001-12-31T23:00:00Z""#)]
    #[case("null")]
    fn time_that_only_go_accepts_becomes_epoch(#[case] time: &str) {
        let item = format!(r#"{{"status":{{"conditions":[{{"type":"Odd","lastTransitionTime":{time}}}]}}}}"#);
        let conditions = listed::<Service>(item.as_bytes()).status.unwrap().conditions.unwrap();
        assert_eq!(conditions[0].last_transition_time.0, Timestamp::UNIX_EPOCH);
        let item = format!(r#"{{"series":{{"count":2,"lastObservedTime":{time}}}}}"#);
        assert_eq!(listed::<Event>(item.as_bytes()).series.unwrap().last_observed_time.0, Timestamp::UNIX_EPOCH);
    }

    #[test]
    fn time_in_pod_template_is_repaired() {
        listed::<DaemonSet>(br#"{"spec":{"template":{"metadata":{"creationTimestamp":"9999-12-31T23:59:59Z"}}}}"#);
    }

    #[test]
    fn deep_nesting_is_cut_and_later_fields_are_kept() {
        let item = format!(r#"{{"spec":{{"deep":{},"disabled":true}}}}"#, nested(9_000));
        assert_eq!(listed::<DynamicObject>(item.as_bytes()).data["spec"]["disabled"], true);
    }

    #[test]
    fn key_that_serde_json_reserves_is_replaced() {
        listed::<DynamicObject>(br#"{"spec":{"matchLabels":{"$serde_json::private::RawValue":"a"}}}"#);
    }

    #[rstest]
    #[case(r#"{"labels":{"managedFields":"a","time":"9999-12-31T23-59-59Z"},"creationTimestamp":null}"#)]
    #[case(r#"{"note":"\"managedFields\":[1] \\","ips":["::1","1:2::3"],"time":"2026-01-01T00:00:00.000001Z"}"#)]
    #[case(r#"{"message":"9999-12-31T23:59:59Z: née {[","ready":true,"ports":[1,-2.5e3]}"#)]
    #[case(r#"{"managedFields":[{"truncated"#)]
    #[case(r#"{"annotations":{"sharing-key":"t:1"}}"#)]
    #[case("}] not JSON\n")]
    fn other_text_is_unchanged(#[case] text: &str) {
        assert_eq!(line(text.as_bytes()), text);
    }

    #[test]
    fn watch_event_with_sorted_keys_gets_type_first() {
        let sorted = b"{\"object\":{\"type\":1},\"type\":\"ADDED\"}\n";
        assert_eq!(line(sorted), "{\"type\":\"ADDED\",\"object\":{\"type\":1}}\n");
    }
}

//! Converts the `ipAddressPools` and `ipAddressPoolSelectors` of MetalLB's L2 and BGP advertisements. MetalLB selects
//! the union of both, and all pools if both are empty.

use std::collections::BTreeMap;

use announcer_kube::crd::LabelSelector;
use serde_json::Value;

use super::{OLD_POOL, POOL};
use crate::migrate::{
    Note, name_of, of_kind,
    selectors::{list, matcher, union},
};

/// Returns announcer's fields `pools` and `poolSelector` for an advertisement.
pub(in crate::migrate) fn convert(
    advertisement: &Value,
    objects: &[Value],
    notes: &mut Vec<Note>,
) -> (Vec<String>, Option<LabelSelector>) {
    let (mut names, selectors) = (names(advertisement), selectors(advertisement));
    if selectors.is_empty() {
        return (names, None);
    }
    if let Some(selector) = union(&selectors) {
        return (names, Some(selector));
    }
    // The first selector is kept, so that the result does not select all pools if no pool matches.
    let others = of_kind(objects, POOL).filter(|pool| matches_any(&selectors[1..], pool));
    names.extend(others.map(|pool| name_of(pool).to_owned()));
    names.sort_unstable();
    names.dedup();
    notes.push(Note::on(
        advertisement,
        "the ipAddressPoolSelectors cannot be merged into one selector, so all but the first were replaced with the \
         pools that they currently match; add any pools that you create later to the field `pools`",
    ));
    (names, selectors.into_iter().next())
}

/// Returns the labels of a pool that an advertisement's selector refers to, or `None` if there are none.
///
/// Other labels are not copied, because Helm and Argo CD use labels to mark the objects that they own.
pub(super) fn selected_labels(pool: &Value, objects: &[Value]) -> Option<BTreeMap<String, String>> {
    let selectors: Vec<LabelSelector> = objects.iter().flat_map(selectors).collect();
    let mut labels = labels(pool);
    labels.retain(|key, _| {
        selectors
            .iter()
            .any(|one| one.match_labels.contains_key(key) || one.match_expressions.iter().any(|rule| rule.key == *key))
    });
    Some(labels).filter(|labels| !labels.is_empty())
}

/// Returns a note for each legacy AddressPool in BGP mode that no converted advertisement selects. MetalLB advertises
/// such a pool without an advertisement.
pub(super) fn unselected_legacy_pools(objects: &[Value]) -> Vec<Note> {
    let is_unselected = |pool: &&Value| {
        let mut advertisements = of_kind(objects, "BGPAdvertisement").peekable();
        pool["spec"]["protocol"] == "bgp"
            && advertisements.peek().is_some()
            && !advertisements.any(|advertisement| selects(advertisement, pool))
    };
    let text = "no converted object selects this pool, so its IPs would be unreachable; add it to the field `pools` of \
         a BGPRouteAdvertisement";
    of_kind(objects, OLD_POOL).filter(is_unselected).map(|pool| Note::on(pool, text)).collect()
}

fn selects(advertisement: &Value, pool: &Value) -> bool {
    let (names, selectors) = (names(advertisement), selectors(advertisement));
    names.is_empty() && selectors.is_empty()
        || names.iter().any(|name| name == name_of(pool))
        || matches_any(&selectors, pool)
}

fn matches_any(selectors: &[LabelSelector], pool: &Value) -> bool {
    selectors.iter().any(|selector| matcher(selector).matches(&labels(pool)))
}

fn names(advertisement: &Value) -> Vec<String> {
    serde_json::from_value(advertisement["spec"]["ipAddressPools"].clone()).unwrap_or_default()
}

fn selectors(advertisement: &Value) -> Vec<LabelSelector> {
    list(&advertisement["spec"]["ipAddressPoolSelectors"])
}

fn labels(pool: &Value) -> BTreeMap<String, String> {
    serde_json::from_value(pool["metadata"]["labels"].clone()).unwrap_or_default()
}

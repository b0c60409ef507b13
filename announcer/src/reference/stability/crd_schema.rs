//! Describes the objects that a CRD accepts.

use serde_json::Value;

use crate::reference::contract::Contract;

pub(super) fn add_crd(contract: &mut Contract, crd: &Value) {
    let (name, spec) = (crd["metadata"]["name"].as_str().unwrap(), &crd["spec"]);
    contract.guarantee(name, format!("scope {}", spec["scope"]));
    for (key, names) in spec["names"].as_object().unwrap() {
        items(names).iter().for_each(|value| contract.guarantee(name, format!("{key} {value}")));
    }
    for version in items(&spec["versions"]).iter().filter(|version| version["served"] == true) {
        let subject = format!("{}/{}", spec["names"]["kind"].as_str().unwrap(), version["name"].as_str().unwrap());
        add_schema(contract, &subject, &version["schema"]["openAPIV3Schema"]);
    }
}

/// Adds an OpenAPI schema. Any keyword that is not known to be harmless is a restriction.
pub(super) fn add_schema(contract: &mut Contract, subject: &str, schema: &Value) {
    contract.guarantee(subject, schema["type"].as_str().unwrap_or("any"));
    for (keyword, value) in schema.as_object().unwrap() {
        match keyword.as_str() {
            "description" | "title" | "type" => {}
            "nullable" | "default" => contract.guarantee(subject, format!("{keyword} {value}")),
            "items" | "additionalProperties" => add_schema(contract, &format!("{subject}[]"), value),
            "properties" => {
                for (name, field) in value.as_object().unwrap() {
                    add_schema(contract, &format!("{subject}.{name}"), field);
                }
            }
            "enum" => {
                contract.restrict(subject, keyword);
                items(value).iter().for_each(|value| contract.guarantee(subject, value));
            }
            "x-kubernetes-validations" => {
                items(value).iter().for_each(|item| contract.restrict(subject, format!("rule {}", item["rule"])));
            }
            _ => items(value).iter().for_each(|value| contract.restrict(subject, format!("{keyword} {value}"))),
        }
    }
}

/// Returns the items of an array, or any other value as a single item.
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

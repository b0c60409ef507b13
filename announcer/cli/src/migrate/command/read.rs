//! Reads a migration's objects from files or from the cluster. Reading the cluster needs only the verb `list`, and
//! none of announcer's CRDs.

use std::{collections::BTreeSet, path::PathBuf};

use announcer_kube::{client::ApiServer, crd::cilium::discover_kind};
use kube::{
    Api,
    api::{DynamicObject, ListParams},
};
use serde_json::{Value, json};

use crate::{
    migrate::{Note, ObjectQuery, Provider, risks},
    objects, table,
};

const FORBIDDEN: u16 = 403;

/// Why a migration's objects could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error(
        "your role may not list {} in all namespaces (403 Forbidden). migrate changes nothing: ask for the \
         ClusterRole announcer-migration (deploy/viewers/migration.yaml), or pass the objects with --file",
        .0.join(", ")
    )]
    Forbidden(Vec<String>),
    #[error("cannot list the objects of kind {kind} at {url}")]
    Request { kind: &'static str, url: String, source: Box<kube::Error> },
}

/// Returns the objects in `paths`, and a note if some files were skipped.
pub(super) fn files(paths: &[PathBuf]) -> anyhow::Result<(Vec<Value>, Option<Note>)> {
    let files = objects::read(paths)?;
    if files.skipped.is_empty() {
        return Ok((files.objects, None));
    }
    let skipped = table::list(files.skipped.iter().map(|file| file.display()));
    Ok((files.objects, Some(Note::new(skipped, objects::SKIPPED))))
}

/// Returns the objects for a migration from `provider`, and a note if the role may not list some optional ones.
pub(super) async fn cluster(api: &ApiServer, provider: Provider) -> Result<(Vec<Value>, Option<Note>), ReadError> {
    let mut objects = Vec::new();
    let forbidden = list(api, provider.queries(), &mut objects).await?;
    if !forbidden.is_empty() {
        return Err(ReadError::Forbidden(forbidden));
    }
    let unread = list(api, risks::QUERIES.iter(), &mut objects).await?;
    // Two queries can return the same pod.
    let mut uids = BTreeSet::new();
    objects.retain(|object| uids.insert(object["metadata"]["uid"].to_string()));
    let note = (!unread.is_empty()).then(|| {
        Note::new("Services at risk", format!("the list is incomplete, because {}", ReadError::Forbidden(unread)))
    });
    Ok((objects, note))
}

/// Appends the results of `queries` to `objects`, skipping kinds whose CRD is not installed. Returns the resources
/// that the role may not list.
async fn list(
    api: &ApiServer,
    queries: impl Iterator<Item = &ObjectQuery>,
    objects: &mut Vec<Value>,
) -> Result<Vec<String>, ReadError> {
    let mut forbidden = Vec::new();
    for &ObjectQuery { group, kind, fields } in queries {
        let failed = |error| ReadError::Request { kind, url: api.url.clone(), source: Box::new(error) };
        let Some(resource) = discover_kind(&api.client, group, kind).await.map_err(failed)? else { continue };
        let parameters =
            ListParams { field_selector: (!fields.is_empty()).then(|| fields.into()), ..Default::default() };
        match Api::<DynamicObject>::all_with(api.client.clone(), &resource).list(&parameters).await {
            Ok(list) => objects.extend(list.items.iter().map(|object| {
                let mut value = json!(object);
                // The items of a list lack these two fields.
                (value["apiVersion"], value["kind"]) = (json!(resource.api_version), json!(kind));
                value
            })),
            // The other kinds are still tried, so that the error lists every missing permission.
            Err(kube::Error::Api(status)) if status.code == FORBIDDEN => {
                forbidden.push(format!("{}.{group}", resource.plural).trim_end_matches('.').to_owned());
            }
            Err(error) => return Err(failed(error)),
        }
    }
    forbidden.sort_unstable();
    forbidden.dedup();
    Ok(forbidden)
}

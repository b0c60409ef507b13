//! Checks that the workflows name each action by commit hash. The owner of an action can move its tags.

use anyhow::{Result, ensure};

use crate::workspace::Workspace;

/// Checks every file in `.github`.
///
/// # Errors
/// Fails if an action is named by a tag or a branch.
pub(super) fn check(workspace: &Workspace) -> Result<()> {
    let files = super::text_files(&workspace.root().join(".github"))?;
    let found: Vec<String> = files
        .iter()
        .flat_map(|(path, text)| unpinned(text).map(move |action| format!(".github/{path}: {action}")))
        .collect();
    ensure!(
        found.is_empty(),
        "actions are not pinned; use the commit hash of the tag, from the action's repository:\n{}",
        found.join("\n")
    );
    Ok(())
}

fn unpinned(workflow: &str) -> impl Iterator<Item = &str> {
    let is_hash = |revision: &str| revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit());
    workflow
        .lines()
        .filter_map(|line| line.trim_start_matches([' ', '-']).strip_prefix("uses:")?.split_whitespace().next())
        .filter(move |action| !action.starts_with("./") && !action.split_once('@').is_some_and(|(_, at)| is_hash(at)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commit_hashes_and_local_workflows_count_as_pinned() {
        let hash = "0a".repeat(20);
        let workflow =
            format!("  - uses: a/b@{hash} # v1\n  uses: ./ci.yaml\n  - uses: a/c@v1 # {hash}\n    uses: a/d@0a0a0a0\n");
        assert_eq!(unpinned(&workflow).collect::<Vec<_>>(), ["a/c@v1", "a/d@0a0a0a0"]);
    }
}

//! The documentation's placeholders for the repository that publishes the releases: `<owner>` and `<repository>`.
//! `cargo xtask set-repository` replaces them. The other placeholders, such as `<your registry>`, are the user's.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use super::files_below;
use crate::workspace::Workspace;

/// The start of a line that explains the placeholders. The explanation must not continue on the next line.
const INSTRUCTION: &str = "Replace `<owner>`";

/// The README's sentence that refers to its former Install section.
const DEPLOY_SENTENCE: &str = " You do not need the pool that `deploy` suggests.";

/// The manifests that the README's Uninstall section deletes, before and after the publication.
const CLONE_MANIFESTS: &str = "-k deploy/base    # in a clone";
const RELEASE_MANIFESTS: &str = "-f https://github.com/<owner>/<repository>/releases/latest/download/install.yaml";

/// A repository on GitHub.
#[derive(Debug, Clone)]
pub(crate) struct Repository {
    owner: String,
    name: String,
}

impl Repository {
    /// Parses `OWNER/NAME`.
    ///
    /// # Errors
    /// Fails if a part is empty, or has a character that GitHub does not allow.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let is_name =
            |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let parts = text.split_once('/').filter(|(owner, name)| is_name(owner) && is_name(name));
        let (owner, name) = parts.context("expected OWNER/NAME, as in the repository's URL")?;
        Ok(Self { owner: owner.to_owned(), name: name.to_owned() })
    }

    /// Replaces the placeholders in `text`. Image names are lowercase, but the signer's identity is case-sensitive.
    fn fill_in(&self, text: &str) -> String {
        without_instructions(text)
            .replace("ghcr.io/<owner>", &format!("ghcr.io/{}", self.owner.to_lowercase()))
            .replace("<owner>/<repository>", &format!("{}/{}", self.owner, self.name))
    }
}

/// Replaces the placeholders and the README's Install section, and prints the paths of the changed files.
///
/// # Errors
/// Fails if the placeholders have already been replaced, or a file cannot be read or written.
pub(crate) fn run(workspace: &Workspace, repository: &Repository) -> Result<()> {
    let root = workspace.root();
    let mut files = filled_in_files(root, repository)?;
    ensure!(!files.is_empty(), "docs/ and deploy/ have no <owner> placeholder; the repository is already set");
    files.push((root.join("README.md"), readme(root, repository)?));
    for (path, text) in files {
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        println!("{}", path.strip_prefix(root)?.display());
    }
    Ok(())
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns the path and the new text of each page and manifest that has a placeholder.
fn filled_in_files(root: &Path, repository: &Repository) -> Result<Vec<(PathBuf, String)>> {
    let mut files = Vec::new();
    for path in [files_below(&root.join("docs"))?, files_below(&root.join("deploy"))?].concat() {
        if path.extension().is_some_and(|extension| extension == "md" || extension == "yaml") {
            let text = read(&path)?;
            if text.contains("<owner>") {
                files.push((path, repository.fill_in(&text)));
            }
        }
    }
    Ok(files)
}

/// Returns the README with the Install section from xtask/README.md, and an Uninstall section that needs no clone.
fn readme(root: &Path, repository: &Repository) -> Result<String> {
    let (readme, checklist) = (read(&root.join("README.md"))?, read(&root.join("xtask/README.md"))?);
    let section = checklist.split_once("````markdown\n").and_then(|(_, rest)| rest.split_once("````"));
    let (section, _) = section.context("xtask/README.md has no Markdown block with the Install section")?;
    let (before, rest) = readme.split_once("\n## Install\n").context("README.md has no Install section")?;
    let (_, after) = rest.split_once("\n## ").context("README.md has no section after Install")?;
    let after = after.replace(DEPLOY_SENTENCE, "").replace(CLONE_MANIFESTS, RELEASE_MANIFESTS);
    Ok(repository.fill_in(&format!("{before}\n{section}\n## {after}")))
}

/// Removes the paragraphs and the YAML comments that explain the placeholders.
pub(super) fn without_instructions(text: &str) -> String {
    let (mut kept, mut lines) = (String::new(), text.split_inclusive('\n').peekable());
    while let Some(line) = lines.next() {
        if line.trim_start_matches([' ', '#']).starts_with(INSTRUCTION) {
            lines.next_if_eq(&"\n");
        } else {
            kept += line;
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    fn repository() -> Repository {
        Repository::parse("Example/LB").unwrap()
    }

    #[rstest]
    #[case::image("ghcr.io/<owner>/announcer", "ghcr.io/example/announcer")]
    #[case::signer("https://github.com/<owner>/<repository>/x", "https://github.com/Example/LB/x")]
    #[case::registry_of_user("<your registry>/announcer", "<your registry>/announcer")]
    #[case::paragraph("One\n\nReplace `<owner>` first.\n\nTwo\n", "One\n\nTwo\n")]
    #[case::comment("a:\n  # Replace `<owner>` first.\n  b: c\n", "a:\n  b: c\n")]
    fn replaces_only_placeholders_of_release(#[case] text: &str, #[case] expected: &str) {
        assert_eq!(repository().fill_in(text), expected);
    }

    #[test]
    fn repository_must_be_owner_and_name() {
        for text in ["example", "example/", "https://github.com/example/lb", "<owner>/<repository>"] {
            assert!(Repository::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn no_placeholder_of_release_remains_in_docs() {
        for (path, text) in filled_in_files(Workspace::find().root(), &repository()).unwrap() {
            assert!(!text.contains("<owner>") && !text.contains("<repository>"), "{}", path.display());
        }
    }

    #[rstest]
    fn first_guides_install_release_without_build(
        #[values("cilium-trial.md", "kind.md", "talos-cilium-flux.md")] page: &str,
    ) {
        let text = read(&Workspace::find().root().join("docs/getting-started").join(page)).unwrap();
        let text = repository().fill_in(&text);
        assert!(text.contains("/releases/latest/download/") || text.contains("/charts/announcer"), "{text}");
        assert!(!text.contains("cargo ") && !text.contains("<your registry>"), "{text}");
    }

    #[test]
    fn new_readme_installs_release_and_keeps_other_sections() {
        let workspace = Workspace::find();
        let old = read(&workspace.root().join("README.md")).unwrap();
        let new = readme(workspace.root(), &repository()).unwrap();
        assert!(new.contains("\nrelease=https://github.com/Example/LB/releases/latest/download\n"), "{new}");
        assert!(!new.contains("xtask deploy") && !new.contains("`deploy`") && !new.contains("deploy/base"), "{new}");
        assert!(new.lines().filter(|line| line.starts_with('#')).eq(old.lines().filter(|line| line.starts_with('#'))));
    }
}

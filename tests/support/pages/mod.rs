//! Extracts code blocks from the user documentation, so that the tests run exactly what users copy.

pub(crate) mod blocks;
pub(crate) mod flux;
pub(crate) mod manifests;
mod terminal;
#[cfg(test)]
mod tests;

use std::{fs, path::Path};

use anyhow::{Context, bail};
pub(crate) use terminal::Terminal;

pub(crate) fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// A fenced or indented code block in a Markdown file of the documentation.
#[derive(Debug)]
pub(crate) struct Block {
    pub(crate) page: String,
    pub(crate) is_yaml: bool,
    pub(crate) text: String,
}

/// Identifies a code block in the documentation by the path of its Markdown file and a string that no other block in
/// that file contains.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place(&'static str, &'static str);

impl Place {
    /// Returns the block's text. Fails unless exactly one block matches.
    pub(crate) fn text(self) -> anyhow::Result<String> {
        let found: Vec<Block> = read(self.0)?.into_iter().filter(|block| self.is(block)).collect();
        let [block] = &found[..] else {
            bail!("{} code blocks in {} contain {:?}, expected exactly one", found.len(), self.0, self.1)
        };
        Ok(block.text.clone())
    }

    pub(crate) fn is(self, block: &Block) -> bool {
        block.page == self.0 && block.text.contains(self.1)
    }
}

/// Returns the code blocks in the README and docs/, excluding diagrams, docs/reference and docs/design. Users also
/// copy the manifests in deploy/flux, so each of them counts as a block.
pub(crate) fn all() -> anyhow::Result<Vec<Block>> {
    let mut blocks = read("README.md")?;
    for entry in fs::read_dir(repository().join("deploy/flux"))? {
        let page = format!("deploy/flux/{}", entry?.file_name().display());
        if !page.ends_with("/kustomization.yaml") {
            let text = read_text(&page)?;
            blocks.push(Block { page, is_yaml: true, text });
        }
    }
    let mut paths = vec!["docs".to_owned()];
    while let Some(path) = paths.pop() {
        if ["docs/reference", "docs/design"].contains(&path.as_str()) {
            continue;
        }
        if path.ends_with(".md") {
            blocks.extend(read(&path)?);
        }
        for entry in fs::read_dir(repository().join(&path)).into_iter().flatten() {
            paths.push(format!("{path}/{}", entry?.file_name().display()));
        }
    }
    Ok(blocks)
}

fn read(page: &str) -> anyhow::Result<Vec<Block>> {
    Ok(blocks_of(page, &read_text(page)?))
}

/// Reads a file, and replaces the registry of the released image and chart with `<your registry>`. The tests then use
/// their own registry, both before and after `cargo xtask set-repository`.
fn read_text(path: &str) -> anyhow::Result<String> {
    const HOST: &str = "ghcr.io/";
    let original = fs::read_to_string(repository().join(path)).with_context(|| format!("reading {path}"))?;
    let mut text = original.clone();
    for (owner, name) in original.split(HOST).skip(1).filter_map(|rest| rest.split_once('/')) {
        if name.starts_with("announcer") || name.starts_with("charts") {
            text = text.replace(&format!("{HOST}{owner}/"), "<your registry>/");
        }
    }
    Ok(text)
}

pub(crate) fn blocks_of(page: &str, text: &str) -> Vec<Block> {
    const INDENT: &str = "    ";
    let (mut blocks, mut lines) = (Vec::new(), text.lines().peekable());
    while let Some(first) = lines.next() {
        let language = first.trim_start().strip_prefix("```");
        let code: Vec<&str> = if language.is_some() {
            lines.by_ref().take_while(|line| line.trim() != "```").collect()
        } else if first.starts_with(INDENT) {
            let rest = std::iter::from_fn(|| lines.next_if(|line| line.starts_with(INDENT)));
            [first].into_iter().chain(rest).map(|line| &line[INDENT.len()..]).collect()
        } else {
            continue;
        };
        if language == Some("mermaid") {
            continue;
        }
        blocks.push(Block { page: page.to_owned(), is_yaml: language == Some("yaml"), text: code.join("\n") + "\n" });
    }
    blocks
}

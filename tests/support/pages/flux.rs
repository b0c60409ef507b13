//! Flux's variable substitution, which `postBuild.substitute` applies to every object of a Kustomization.

use anyhow::bail;

/// The sequences that the substitution interprets (`envsubst/parse/scan.go` in fluxcd/pkg). `${` starts a variable,
/// which fails the build in strict mode unless the user has defined it, and `$$` becomes `$`. `$name` is left as it is.
const SPECIAL_SEQUENCES: [&str; 2] = ["${", "$$"];

/// Checks that `flux envsubst --strict` would print `manifests` unchanged, whichever variables are defined.
pub(crate) fn ensure_unchanged_by_substitution(manifests: &str) -> anyhow::Result<()> {
    for sequence in SPECIAL_SEQUENCES {
        if let Some(start) = manifests.find(sequence) {
            let excerpt: String = manifests[start..].chars().take(40).collect();
            bail!("Flux would substitute the start of `{excerpt}`; write a variable as $name");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::braced_variable("uid: ${datasource}", false)]
    #[case::escaped_dollar("pid: $$", false)]
    #[case::bare_variable("uid: $datasource", true)]
    #[case::alert_template("summary: {{ $labels.node }}", true)]
    #[case::end_of_pattern("pattern: ^[0-9]{2}$", true)]
    fn substitution_changes_only_braced_variables_and_escapes(#[case] manifests: &str, #[case] is_unchanged: bool) {
        assert_eq!(ensure_unchanged_by_substitution(manifests).is_ok(), is_unchanged);
    }
}

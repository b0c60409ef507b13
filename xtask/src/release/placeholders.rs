//! The documentation's placeholders for the repository that publishes the releases: `<owner>` and `<repository>`.

/// The start of a line that explains the placeholders. The explanation must not continue on the next line.
const INSTRUCTION: &str = "Replace `<owner>`";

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

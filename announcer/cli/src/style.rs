//! Colour, text that fits the terminal, and progress on slow steps.
//!
//! [`paint`] always adds escape sequences. [`super::show::write`] and `anstream`'s macros remove them unless the output
//! is a terminal and NO_COLOR is unset.

use std::{
    fmt::Display,
    io::{IsTerminal, Write, stderr, stdout},
    time::Duration,
};

use anstyle::{AnsiColor, Style};

pub const GOOD: Style = AnsiColor::Green.on_default();
pub const WARNING: Style = AnsiColor::Yellow.on_default();
pub const BAD: Style = AnsiColor::Red.on_default().bold();
pub const BOLD: Style = Style::new().bold();
pub const DIM: Style = Style::new().dimmed();

/// How long a step runs before its progress is shown.
const PROGRESS_DELAY: Duration = Duration::from_millis(400);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(120);

/// Applies `style` to `text`. Each word is styled separately, so that a style never extends across a line break.
pub fn paint(style: Style, text: impl Display) -> String {
    text.to_string().split(' ').map(|word| format!("{style}{word}{style:#}")).collect::<Vec<_>>().join(" ")
}

/// Returns `text` without escape sequences.
#[must_use]
pub fn plain(text: &str) -> String {
    anstream::adapter::strip_str(text).to_string()
}

/// Replaces the control characters in `text`, except line feeds, tabs and the sequences that [`paint`] adds. Names and
/// messages can come from tenants, who must not control the operator's terminal.
#[must_use]
pub fn sanitize(text: &str) -> String {
    let own = [GOOD, WARNING, BAD, BOLD, DIM].map(|style| style.to_string()).concat() + &anstyle::Reset.to_string();
    let is_own = |at: usize| own.split_inclusive('m').any(|sequence| text[at..].starts_with(sequence));
    let sanitized = |(at, c): (usize, char)| {
        if !c.is_control() || matches!(c, '\n' | '\t') || is_own(at) { c } else { char::REPLACEMENT_CHARACTER }
    };
    text.char_indices().map(sanitized).collect()
}

pub(crate) fn visible_width(text: &str) -> usize {
    anstream::adapter::strip_str(text).map(|part| part.chars().count()).sum()
}

/// Returns the number of columns available on standard output: COLUMNS, or the width of the terminal. `None` for a pipe
/// or a file, where each table row stays on one line.
#[must_use]
pub fn width() -> Option<usize> {
    // Snapshots must not depend on the terminal in which the tests run.
    if cfg!(test) {
        return None;
    }
    let of_terminal = || terminal_size::terminal_size_of(stdout()).map(|(width, _)| usize::from(width.0));
    std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok()).or_else(of_terminal).filter(|width| *width > 0)
}

/// Breaks `text` at spaces into lines of at most `width` columns. A longer word gets a line of its own. A command in
/// backticks counts as one word, so that it can be pasted.
#[must_use]
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in text.split('\n') {
        let mut is_command = false;
        let mut words = paragraph.split(|character| {
            is_command ^= character == '`';
            character == ' ' && !is_command
        });
        let mut line = words.next().unwrap_or_default().to_owned();
        for word in words {
            if visible_width(&line) + 1 + visible_width(word) <= width {
                line = line + " " + word;
            } else {
                lines.push(std::mem::replace(&mut line, word.to_owned()));
            }
        }
        lines.push(line);
    }
    lines
}

/// Breaks `line` to fit `width` columns, and indents the continuation lines. Without a width, `line` is unchanged.
#[must_use]
pub fn fold(line: &str, width: Option<usize>) -> String {
    const INDENT: usize = 4;
    let Some(width) = width.filter(|width| visible_width(line) > *width) else { return line.to_owned() };
    let lines = wrap(line, width.saturating_sub(INDENT));
    let trimmed: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
    trimmed.join(&format!("\n{:INDENT$}", ""))
}

/// Formats `text` as lines that fit the terminal and begin with `indent` spaces.
#[must_use]
pub fn paragraph(indent: usize, text: &str) -> String {
    let lines = wrap(text, width().unwrap_or(usize::MAX).saturating_sub(indent));
    lines.iter().map(|line| format!("{:indent$}{line}\n", "")).collect()
}

/// Writes cursor movements and text to a terminal. Unlike colours, cursor movements are kept if NO_COLOR is set.
pub fn draw(screen: &str) -> std::io::Result<()> {
    let mut terminal = anstream::AutoStream::always(stdout());
    terminal.write_all(screen.as_bytes()).and_then(|()| terminal.flush())
}

/// Clears the terminal, as `watch` does. Does nothing if standard output is not a terminal.
pub fn clear_screen() {
    if stdout().is_terminal() {
        // The next write reports a broken terminal.
        let _ = draw("\x1b[H\x1b[2J");
    }
}

/// Awaits `step`. If it is slow and standard error is a terminal, shows a spinner with `label` in the meantime.
pub async fn progress<T>(label: &str, step: impl Future<Output = T>) -> T {
    /// Erases the spinner, even if the step is cancelled.
    struct Line(usize);
    impl Drop for Line {
        fn drop(&mut self) {
            eprint!("\r{:1$}\r", "", self.0);
        }
    }
    if !stderr().is_terminal() {
        return step.await;
    }
    let spin = async {
        tokio::time::sleep(PROGRESS_DELAY).await;
        let _line = Line(visible_width(label) + 2);
        let mut frames = ['|', '/', '-', '\\'];
        loop {
            eprint!("\r{} {label}", frames[0]);
            frames.rotate_left(1);
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    };
    tokio::select! {
        outcome = step => outcome,
        never = spin => never,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapping_keeps_command_on_one_line() {
        assert_eq!(wrap("run `ip -s link`, then wait", 9), ["run", "`ip -s link`,", "then wait"]);
    }

    #[test]
    fn sanitizing_keeps_own_styles_and_no_other_control_sequence() {
        let styled = paint(BAD, "error:") + "\n";
        assert_eq!(sanitize(&styled), styled);
        assert!(!sanitize("\x1b]52;c;eA==\x07 \x1b[2J \x1b[8m \u{9b}A \r").contains(char::is_control));
    }

    #[test]
    fn packet_line_is_folded_only_for_narrow_terminal() {
        let line = "00:00:00.000000 n1 eth0  10.0.0.50:40000 > 10.0.0.200:80 TCP SYN (shop/web)  forwarded to n2";
        assert_eq!(
            fold(line, Some(80)),
            "00:00:00.000000 n1 eth0  10.0.0.50:40000 > 10.0.0.200:80 TCP SYN (shop/web)\n    forwarded to n2"
        );
        assert_eq!(fold(line, Some(line.len())), line);
        assert_eq!(fold(line, None), line);
    }
}

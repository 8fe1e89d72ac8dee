//! Parses the parts of a Markdown page that tests check: code blocks, inline code, links and headings.

use std::fs;
use std::path::{Path, PathBuf};

/// A page.
#[derive(Debug)]
pub struct Page {
    /// The page's path, relative to the root of the checkout.
    pub path: PathBuf,
    /// Fenced blocks.
    pub blocks: Vec<Block>,
    /// Inline code, with its line number.
    pub spans: Vec<(usize, String)>,
    /// Link targets, with their line numbers.
    pub links: Vec<(usize, String)>,
    /// The anchors of its headings.
    pub anchors: Vec<String>,
}

/// A fenced block.
#[derive(Debug)]
pub struct Block {
    /// The language after the opening fence.
    pub language: String,
    /// The line number of the first line.
    pub line: usize,
    /// The content.
    pub text: String,
}

impl Page {
    /// Reads the page at `path` below `top`.
    ///
    /// # Panics
    /// If the file cannot be read, or a block is not closed.
    pub fn read(top: &Path, path: &Path) -> Page {
        let text = fs::read_to_string(top.join(path)).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        Page::parse(path, &text)
    }

    fn parse(path: &Path, text: &str) -> Page {
        let mut page = Page {
            path: path.to_owned(),
            blocks: Vec::new(),
            spans: Vec::new(),
            links: Vec::new(),
            anchors: Vec::new(),
        };
        let mut open: Option<Block> = None;
        // In a list item, the fences and the content of a block have the indentation of the item's text.
        let mut fence_indentation = 0;
        for (number, line) in (1..).zip(text.lines()) {
            let unindented = line.trim_start_matches(' ');
            let indentation = line.len() - unindented.len();
            match (&mut open, unindented.strip_prefix("```")) {
                (Some(_), Some(_)) => page.blocks.extend(open.take()),
                (Some(block), None) => {
                    block.text.push_str(&line[indentation.min(fence_indentation)..]);
                    block.text.push('\n');
                }
                (None, Some(language)) => {
                    fence_indentation = indentation;
                    open = Some(Block {
                        language: language.to_owned(),
                        line: number + 1,
                        text: String::new(),
                    });
                }
                (None, None) => page.parse_line(number, line),
            }
        }
        assert!(open.is_none(), "{}: a block is not closed", path.display());
        page
    }

    fn parse_line(&mut self, number: usize, line: &str) {
        if let Some(heading) = line.strip_prefix('#') {
            self.anchors.push(anchor(heading.trim_start_matches('#')));
        }
        let spans = line.split('`').skip(1).step_by(2);
        self.spans.extend(spans.map(|span| (number, span.to_owned())));
        let links = line.split("](").skip(1).filter_map(|rest| rest.split_once(')'));
        self.links.extend(links.map(|(link, _)| (number, link.to_owned())));
    }
}

/// The anchor of a heading, by GitHub's rules.
fn anchor(heading: &str) -> String {
    heading
        .trim()
        .to_lowercase()
        .chars()
        .filter_map(|letter| match letter {
            ' ' => Some('-'),
            '-' | '_' => Some(letter),
            _ => letter.is_alphanumeric().then_some(letter),
        })
        .collect()
}

/// The shell commands of a block with their line numbers. Continued lines are joined, comments are removed.
pub fn commands(block: &Block) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let mut begun: Option<(usize, String)> = None;
    for (number, line) in (block.line..).zip(block.text.lines()) {
        let line = match (block.language.as_str(), line.strip_prefix("$ ")) {
            ("sh", _) => line,
            // The lines without a prompt are output.
            ("console", Some(after_prompt)) => after_prompt,
            _ => continue,
        };

        let (at, mut command) = begun.take().unwrap_or((number, String::new()));
        match line.strip_suffix('\\') {
            Some(part) => {
                command.push_str(part);
                begun = Some((at, command));
            }
            None => {
                command.push_str(line);
                let command = without_comment(&command).trim().to_owned();
                if !command.is_empty() {
                    found.push((at, command));
                }
            }
        }
    }
    found
}

fn without_comment(command: &str) -> &str {
    let mut quote = None;
    let mut before = ' ';
    for (at, letter) in command.char_indices() {
        match (quote, letter) {
            (None, '#') if before == ' ' => return &command[..at],
            (None, '"' | '\'') => quote = Some(letter),
            (Some(open), _) if open == letter => quote = None,
            _ => {}
        }
        before = letter;
    }
    command
}

/// The words of each simple command of a line: the parts between `&&`, `|` and `;`, without redirections.
pub fn simple_commands(command: &str) -> Vec<Vec<String>> {
    let mut commands = vec![Vec::new()];
    let mut is_file = false;
    for word in words(command) {
        match &word[..] {
            "&&" | "|" | ";" => commands.push(Vec::new()),
            "<" | ">" | ">>" => is_file = true,
            _ if is_file => is_file = false,
            _ => commands.last_mut().expect("there is one").push(word),
        }
    }
    commands
}

/// Splits a command as a shell does; `$(…)` stays one word.
fn words(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let (mut quote, mut depth) = (None, 0);
    for letter in command.chars() {
        match (quote, letter) {
            (None, '"' | '\'') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (Some(open), _) if open == letter => quote = None,
            (None, ' ') if depth == 0 => words.extend(word.take()),
            _ => {
                depth += i32::from(letter == '(') - i32::from(letter == ')');
                word.get_or_insert_default().push(letter);
            }
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_page_is_parsed_into_anchors_code_spans_links_and_commands() {
        let text = "# A b-c: `d`\nSee [e](f.md#g) and `h i`.\n```sh\nx \\\n  --y  # z\nw '# v'\n```\n";
        let page = Page::parse(Path::new("p.md"), text);
        assert_eq!(page.anchors, ["a-b-c-d"]);
        assert_eq!(page.spans, [(1, "d".to_owned()), (2, "h i".to_owned())]);
        assert_eq!(page.links, [(2, "f.md#g".to_owned())]);
        let expected = [(4, "x   --y".to_owned()), (6, "w '# v'".to_owned())];
        assert_eq!(commands(&page.blocks[0]), expected);
    }

    #[test]
    fn command_line_is_split_like_a_shell() {
        let line = r#"a "b c" $(d e) < f && g -h '{"i": 1}' > j"#;
        let expected = [vec!["a", "b c", "$(d e)"], vec!["g", "-h", r#"{"i": 1}"#]];
        assert_eq!(simple_commands(line), expected);
    }
}

//! Finds commands in a line of shell. The unit tests of `cli/src/commands/` include this module by
//! path.

/// Splits a shell line into simple commands, and each command into words. Drops comments and
/// redirections.
pub(super) fn commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let (mut words, mut word) = (Vec::new(), String::new());
    let mut chars = line.chars().chain([';']);
    while let Some(c) = chars.next() {
        match c {
            '\'' | '"' => word.extend(chars.by_ref().take_while(|it| *it != c)),
            '#' if word.is_empty() => break,
            ' ' | '\n' | '|' | '&' | ';' | '(' | ')' | '<' | '>' => {
                let word = std::mem::take(&mut word);
                let is_descriptor = c == '>' && word == "2";
                if !word.is_empty() && !is_descriptor {
                    words.push(word);
                }
                if !c.is_whitespace() {
                    commands.push(std::mem::take(&mut words));
                }
            }
            _ => word.push(c),
        }
    }
    commands.push(words);
    commands
}

/// Returns whether the shell treats the next word as a program name, given the preceding words
/// `before`.
fn expects_program(before: &[&str]) -> bool {
    match before {
        [] | [.., "sudo" | "--"] | ["./dev", "cluster"] => true,
        [.., "exec", machine] => !machine.starts_with('-'),
        [earlier @ .., last] => last.contains('=') && expects_program(earlier),
    }
}

/// Returns the arguments of each use of `program` in a line.
pub(crate) fn arguments_of(program: &str, line: &str) -> Vec<Vec<String>> {
    let program: Vec<_> = program.split(' ').collect();
    let arguments = |command: &Vec<String>| {
        let words = command.iter().map(|word| {
            let built = word
                .strip_prefix("target/")
                .and_then(|it| it.split_once('/'));
            built.map_or(word.as_str(), |(_profile, name)| name)
        });
        let words: Vec<_> = words.collect();
        let is_start =
            |at: &usize| words[*at..].starts_with(&program) && expects_program(&words[..*at]);
        let start = (0..words.len()).find(is_start)?;
        Some(command[start + program.len()..].to_vec())
    };
    commands(line).iter().filter_map(arguments).collect()
}

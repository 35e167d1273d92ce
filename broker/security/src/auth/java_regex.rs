//! Translates a regular expression from Java's syntax to that of `fancy-regex`.
//!
//! The two agree on groups, quantifiers, lookaround and backreferences. They differ in escapes and character
//! classes. In particular, Java's `\w`, `\d` and `\s` consider only ASCII, as does `\b` since Java 19. Syntax
//! without an equivalent is an error, because a pattern with another meaning could map a certificate to the
//! wrong user.

use std::fmt::Write as _;

const WORD: &str = "0-9A-Za-z_";
const POSIX_CLASSES: [&str; 13] = [
    "Lower", "Upper", "ASCII", "Alpha", "Digit", "Alnum", "Punct", "Graph", "Print", "Blank", "Cntrl",
    "XDigit", "Space",
];

/// The element of a character class before the current one, which decides what a dash means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Previous {
    /// A character that can start a range.
    Character,
    /// The dash of a range.
    Dash,
    Other,
}

struct Translator<'a> {
    rest: &'a str,
    output: String,
    /// The number of open character classes.
    depth: usize,
    previous: Previous,
    has_dotall_flag: bool,
}

/// Returns the equivalent `fancy-regex` pattern, or the reason why there is none.
pub(super) fn translate(pattern: &str) -> Result<String, String> {
    let mut translator = Translator {
        rest: pattern,
        output: String::new(),
        depth: 0,
        previous: Previous::Other,
        has_dotall_flag: false,
    };
    while !translator.rest.is_empty() {
        let start = translator.rest;
        translator.step().ok_or_else(|| format!("invalid or unsupported regular expression at '{start}'"))?;
    }
    Ok(translator.output)
}

impl<'a> Translator<'a> {
    /// Translates the next element.
    fn step(&mut self) -> Option<()> {
        let next = self.next()?;
        match (next, self.depth) {
            ('\\', _) => return self.escape(),
            // This looks like a POSIX class, which it is in Rust but not in Java.
            ('[', 1..) if self.rest.starts_with(':') => return None,
            ('[', _) => {
                let opening = if self.accept("^") { "[^" } else { "[" };
                self.syntax(opening)?;
                self.depth += 1;
                if self.accept("]") {
                    self.literal(']');
                }
            }
            ('.', 0) if !self.has_dotall_flag => self.syntax(r"[^\n\r\x{85}\x{2028}\x{2029}]")?,
            ('(', 0) => {
                self.check_flags()?;
                self.output.push('(');
            }
            (']', 0) => self.literal(']'),
            (_, 0) => self.output.push(next),
            (']', _) => {
                self.depth -= 1;
                self.syntax("]")?;
            }
            ('&', _) if self.accept("&") => {
                // Java ignores a missing operand of an intersection, whereas in Rust it matches nothing.
                if self.output.ends_with(['[', '^']) || self.rest.starts_with([']', '&']) {
                    return None;
                }
                self.syntax("&&")?;
            }
            ('-', _) if self.previous == Previous::Character && !self.rest.starts_with([']', '[']) => {
                self.output.push('-');
                self.previous = Previous::Dash;
            }
            _ => self.literal(next),
        }
        Some(())
    }

    /// Rejects the inline flags `d`, `x` and `U`, which change the meaning of other syntax.
    fn check_flags(&mut self) -> Option<()> {
        let flags = self.rest.strip_prefix('?').unwrap_or_default().chars();
        for flag in flags.take_while(|flag| flag.is_ascii_alphabetic() || *flag == '-') {
            self.has_dotall_flag |= flag == 's';
            "imsu-".contains(flag).then_some(())?;
        }
        Some(())
    }

    fn escape(&mut self) -> Option<()> {
        let escaped = self.next()?;
        let negation = if escaped.is_ascii_uppercase() { "^" } else { "" };
        let class = |members: &str| format!("[{negation}{members}]");
        let character = match escaped {
            'd' | 'D' => return self.syntax(&class("0-9")),
            'w' | 'W' => return self.syntax(&class(WORD)),
            's' | 'S' => return self.syntax(&class(r" \t-\r")),
            'h' | 'H' => return self.syntax(&class(r"\t\p{Zs}\x{180e}")),
            'v' | 'V' => return self.syntax(&class(r"\n-\r\x{85}\x{2028}\x{2029}")),
            'p' | 'P' => {
                let name = if self.accept("{") { self.until("}")? } else { self.take(1)? };
                return self.syntax(&class(&if POSIX_CLASSES.contains(&name) {
                    format!("[:{}:]", name.to_ascii_lowercase())
                } else {
                    // General categories only: `L`, `Lu` or `IsLu`.
                    let category = name.strip_prefix("Is").unwrap_or(name);
                    (category.len() <= 2).then(|| format!(r"\p{{{category}}}"))?
                }));
            }
            'b' if self.depth == 0 => {
                return self.syntax(&format!("(?:(?<=[{WORD}])(?![{WORD}])|(?<![{WORD}])(?=[{WORD}]))"));
            }
            'B' if self.depth == 0 => {
                return self.syntax(&format!("(?:(?<=[{WORD}])(?=[{WORD}])|(?<![{WORD}])(?![{WORD}]))"));
            }
            'A' | 'z' | 'Z' | 'k' | '1'..='9' if self.depth == 0 => {
                return self.syntax(&format!("\\{escaped}"));
            }
            'Q' => {
                let quoted = self.until("\\E").unwrap_or_else(|| std::mem::take(&mut self.rest));
                quoted.chars().for_each(|character| self.literal(character));
                return Some(());
            }
            '0' => {
                let digits_max = if self.rest.starts_with(['0', '1', '2', '3']) { 3 } else { 2 };
                let count = self.rest.chars().take(digits_max).take_while(|digit| digit.is_digit(8)).count();
                from_digits(self.take(count)?, 8)?
            }
            'x' if self.accept("{") => from_digits(self.until("}")?, 16)?,
            'x' => from_digits(self.take(2)?, 16)?,
            'u' => from_digits(self.take(4)?, 16)?,
            'c' => char::from_u32(u32::from(self.next()?) ^ 64)?,
            'a' => '\x07',
            'e' => '\x1b',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            _ if escaped.is_ascii_alphanumeric() => return None,
            _ => escaped,
        };
        self.literal(character);
        Some(())
    }

    fn literal(&mut self, character: char) {
        let _ = write!(self.output, "\\x{{{:x}}}", u32::from(character));
        self.previous = if self.previous == Previous::Dash { Previous::Other } else { Previous::Character };
    }

    /// Writes an element that is not a single character, and so cannot end a range.
    fn syntax(&mut self, text: &str) -> Option<()> {
        self.output.push_str(text);
        (std::mem::replace(&mut self.previous, Previous::Other) != Previous::Dash).then_some(())
    }

    fn next(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn accept(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    fn take(&mut self, bytes: usize) -> Option<&'a str> {
        let taken;
        (taken, self.rest) = self.rest.split_at_checked(bytes)?;
        Some(taken)
    }

    /// Consumes the text up to and including `end`, and returns the text before it.
    fn until(&mut self, end: &str) -> Option<&'a str> {
        let taken;
        (taken, self.rest) = self.rest.split_once(end)?;
        Some(taken)
    }
}

fn from_digits(digits: &str, radix: u32) -> Option<char> {
    char::from_u32(u32::from_str_radix(digits, radix).ok()?)
}

#[cfg(test)]
mod tests {
    use fancy_regex::Regex;

    use super::translate;

    #[test]
    fn patterns_match_as_in_java() {
        for (pattern, matching, other) in [
            (r"[\w-.]+", "a-b.c", "a,b"),
            (r"[.\d-_]+", "1-_.", "A"),
            (r"[a-c-e]+", "b-e", "d"),
            (r"[+--]+", "+,-", "."),
            (r"[]a]+[^]]", "]ab", "a]"),
            (r"[a-z&&[^b]~~]+", "ac", "b"),
            (r"\w\d\s", "a1 ", "\u{e9}\u{661}\u{a0}"),
            (r"\W[^\S]", "\u{e9}\t", "a "),
            (r"\p{Alpha}\P{Digit}\p{IsLu}\pL", "a-\u{c9}\u{e9}", "\u{e9}-Aa"),
            (r"\Qa.[\E+\<\=\>", "a.[[<=>", "ab[<=>"),
            (r"\0101\x41\u0041\x{41}\cA\e", "AAAA\x01\x1b", "AAAA"),
            (r"a.b", "a\u{e9}b", "a\rb"),
            (r"(?is)a.b", "A\nB", "ab"),
            (r"(?!admin\b).*", "admins", "admin-1"),
            (r"(?<x>a|b)\k<x>\1(?<=a)", "aaa", "bbb"),
            (r"a*+a?b|c*+c", "aab", "cc"),
        ] {
            let regex = Regex::new(&format!(r"\A(?:{})\z", translate(pattern).unwrap())).unwrap();
            assert!(regex.is_match(matching).unwrap(), "{pattern} should match {matching:?}");
            assert!(!regex.is_match(other).unwrap(), "{pattern} should not match {other:?}");
        }
    }

    #[test]
    fn syntax_without_an_equivalent_is_rejected() {
        for pattern in [
            "[^&&a]",
            "[a&&]",
            "[[:alpha:]]",
            r"[+-\w]",
            r"(?U)\w",
            "(?x)a b",
            r"\p{InGreek}",
            r"\R",
            r"\y",
            r"\x4",
            "a\\",
        ] {
            assert!(translate(pattern).is_err(), "{pattern}");
        }
    }
}

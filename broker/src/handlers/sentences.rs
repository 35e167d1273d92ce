//! Sentences beside the codes of an answer. A partition is named in four bytes and its sentence may have hundreds, so an answer has
//! them for the first only: for the others clients show the text of the code.

use wire::kafka::Str;

use crate::limits;

/// What one answer has said so far.
#[derive(Debug, Default)]
pub struct Sentences {
    bytes: usize,
}

impl Sentences {
    /// The sentence, while there is room for more.
    pub fn say(&mut self, sentence: impl FnOnce() -> String) -> Option<Str> {
        if self.bytes >= limits::ANSWER_SENTENCES_BYTES {
            return None;
        }
        let mut sentence = sentence();
        // It may quote a name that is as long as a text can be.
        let end = (0..=limits::SENTENCE_BYTES_MAX).rfind(|end| sentence.is_char_boundary(*end));
        sentence.truncate(end.unwrap_or(0));
        self.bytes += sentence.len();
        Some(Str::from(sentence.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentences_are_short_and_end_when_an_answer_has_enough() {
        let mut sentences = Sentences::default();
        assert_eq!(sentences.say(|| "short".to_owned()).as_deref(), Some("short"));
        let said: Vec<_> = (0..1000).map_while(|_| sentences.say(|| "語".repeat(10_000))).collect();
        assert!(said.iter().all(|sentence| (1..=limits::SENTENCE_BYTES_MAX).contains(&sentence.len())));
        assert_eq!(said.len(), limits::ANSWER_SENTENCES_BYTES / limits::SENTENCE_BYTES_MAX + 1);
    }
}

//! Chats whose prompts share prefixes: many begin with the same system message, and each question follows those before.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

/// Words of the model's vocabulary, whose first tokens are special ones.
const WORDS: std::ops::Range<u32> = 3..4096;

/// Messages of a chat, as token ids. The model's tokens are words, and its chat template adds none, so the tokens of a prompt
/// are known without a tokenizer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chat(Vec<Vec<u32>>);

impl Chat {
    /// A chat that begins with a system message.
    pub fn new(system: Vec<u32>) -> Self {
        Self(vec![system])
    }

    /// The same chat with one more message.
    #[must_use]
    pub fn with(mut self, message: Vec<u32>) -> Self {
        self.0.push(message);
        self
    }

    /// The chat with the answer to it.
    #[must_use]
    pub fn with_answer(self, text: &str) -> Self {
        let id = |word: &str| word.strip_prefix('w').and_then(|number| number.parse().ok()).unwrap_or(0);
        self.with(text.split_whitespace().map(id).collect())
    }

    /// Tokens of the prompt.
    pub fn token_ids(&self) -> Vec<u32> {
        self.0.concat()
    }

    /// The messages of a chat request.
    pub fn messages(&self) -> Value {
        let role = |i: usize| match i {
            0 => "system",
            _ if i % 2 == 1 => "user",
            _ => "assistant",
        };
        let text = |ids: &[u32]| ids.iter().map(|id| format!("w{id}")).collect::<Vec<_>>().join(" ");
        self.0.iter().enumerate().map(|(i, ids)| json!({"role": role(i), "content": text(ids)})).collect()
    }
}

/// Random words.
pub fn words(rng: &mut StdRng, count: usize) -> Vec<u32> {
    (0..count).map(|_| rng.random_range(WORDS)).collect()
}

/// Creates chats and continues them.
pub struct ChatSource {
    system_messages: Vec<Vec<u32>>,
    /// Chats that have an answer to their last question.
    answered: Vec<Chat>,
}

impl ChatSource {
    /// Chats with this number of different system messages, each with this number of words.
    pub fn new(rng: &mut StdRng, system_messages: usize, system_words: usize) -> Self {
        Self { system_messages: (0..system_messages).map(|_| words(rng, system_words)).collect(), answered: Vec::new() }
    }

    /// The next turn: in a new chat or in one that had an answer.
    pub fn next(&mut self, rng: &mut StdRng) -> Chat {
        let chat = if self.answered.is_empty() || rng.random_bool(0.5) {
            Chat::new(self.system_messages.choose(rng).unwrap().clone())
        } else {
            self.answered.swap_remove(rng.random_range(..self.answered.len()))
        };
        let length = rng.random_range(10..60);
        chat.with(words(rng, length))
    }

    /// Lets a chat be continued, if it isn't long yet.
    pub fn answered(&mut self, chat: Chat, text: &str) {
        if chat.0.len() < 8 {
            self.answered.push(chat.with_answer(text));
        }
    }
}

//! Markup that is safe by construction: only the literal of [`html!`] is taken as HTML, and every argument that is not
//! [`Html`] already is escaped.

use serde_json::Value;

#[derive(Debug, Clone, Default)]
pub(super) struct Html(String);

impl Html {
    /// For [`html!`] only.
    pub(super) fn trusted(markup: String) -> Html {
        Html(markup)
    }

    /// Whether its text has a word that may have to be broken to fit into a column.
    pub(super) fn has_long_word(&self) -> bool {
        let texts = self.0.split(['<', '>']).step_by(2);
        texts.flat_map(str::split_whitespace).any(|word| word.len() > 20)
    }

    pub(super) fn into_string(self) -> String {
        self.0
    }
}

impl FromIterator<Html> for Html {
    fn from_iter<I: IntoIterator<Item = Html>>(parts: I) -> Html {
        Html(parts.into_iter().map(Html::into_string).collect())
    }
}

/// What can be put into a page.
pub(super) trait Content {
    fn markup(&self) -> String;
}

impl Content for Html {
    fn markup(&self) -> String {
        self.0.clone()
    }
}

impl Content for str {
    fn markup(&self) -> String {
        self.replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&quot;")
            .replace('\'', "&#39;")
    }
}

impl Content for String {
    fn markup(&self) -> String {
        self.as_str().markup()
    }
}

impl Content for Value {
    fn markup(&self) -> String {
        match self {
            Value::Null => String::new(),
            Value::String(text) => text.markup(),
            other => other.to_string().markup(),
        }
    }
}

impl<T: Content + ?Sized> Content for &T {
    fn markup(&self) -> String {
        (**self).markup()
    }
}

impl<T: Content> Content for Option<T> {
    fn markup(&self) -> String {
        self.as_ref().map(T::markup).unwrap_or_default()
    }
}

/// Like `format!`. `concat!` keeps the template from capturing variables, which would not be escaped.
macro_rules! html {
    ($template:literal $(, $argument:expr)* $(,)?) => {
        $crate::http::ui::html::Html::trusted(format!(
            concat!($template) $(, $crate::http::ui::html::Content::markup(&$argument))*
        ))
    };
}
pub(super) use html;

/// The colour of a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tone {
    Good,
    Warning,
    Bad,
    Neutral,
}

impl Tone {
    pub(super) fn class(self) -> &'static str {
        match self {
            Tone::Good => "good",
            Tone::Warning => "warning",
            Tone::Bad => "bad",
            Tone::Neutral => "neutral",
        }
    }
}

/// The colour of an event's severity, or of the state of a node, a subscription, a backup, a group or a rebalance.
pub(super) fn tone(state: &str) -> Tone {
    match state {
        "running" | "streaming" | "delayed" | "replicating" | "completed" | "passed" | "active"
        | "finished" => Tone::Good,
        "unreachable" | "failing" | "stalled" | "fenced" | "isolated" | "down" | "failed" | "lost"
        | "missing" | "error" | "damaged" | "disk full" => Tone::Bad,
        "info" | "unknown" | "expired" | "cancelled" => Tone::Neutral,
        _ => Tone::Warning,
    }
}

pub(super) fn pill(tone: Tone, text: &str) -> Html {
    html!("<span class=\"pill {}\">{}</span>", tone.class(), text)
}

pub(super) fn element(tag: &'static str, class: &'static str, content: impl Content) -> Html {
    html!("<{} class=\"{}\">{}</{}>", tag, class, content, tag)
}

pub(super) fn section(title: &str, content: impl Content) -> Html {
    // The script finds a section by this key when others come and go.
    html!(
        "<section data-key=\"{}\"><h2>{}</h2>{}</section>",
        title,
        title,
        content
    )
}

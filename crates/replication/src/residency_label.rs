//! The security label in which a dump carries a table's residency. Its text is a stored format:
//!
//! ```text
//! [inherited] local
//! [inherited] shared [[inherited] columns ["name", ...]] [where condition]
//! ```
//!
//! A label says all that holds for its table, since a dump may lack the table's schema or parent.

use std::fmt;

use crate::residency::Share;

/// What a label has from the table's schema or parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inherited {
    Nothing,
    Columns,
    All,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    pub share: Share,
    pub inherited: Inherited,
}

impl Default for Label {
    /// What stands in for a label that cannot be read.
    fn default() -> Label {
        Label::new(Some(&Share::LOCAL), Share::LOCAL)
    }
}

impl Label {
    /// The label of a table with this rule of its own, of which all rules together let `share` through.
    pub fn new(own: Option<&Share>, share: Share) -> Label {
        let inherited = match own {
            None => Inherited::All,
            Some(own) if own.columns != share.columns => Inherited::Columns,
            Some(_) => Inherited::Nothing,
        };
        Label { share, inherited }
    }

    /// The rule that the table needs where it has its schema and parent.
    pub fn own_rule(&self) -> Option<Share> {
        match self.inherited {
            Inherited::Nothing => Some(self.share.clone()),
            Inherited::Columns => Some(Share {
                columns: None,
                ..self.share.clone()
            }),
            Inherited::All => None,
        }
    }

    /// None if the text is no label. Neither the condition nor the names are checked.
    pub fn parse(text: &str) -> Option<Label> {
        let mut rest = text.trim();
        let mut inherited = if take(&mut rest, "inherited") {
            Inherited::All
        } else {
            Inherited::Nothing
        };
        let mut share = Share::default();
        if take(&mut rest, "local") {
            share = Share::LOCAL;
        } else if take(&mut rest, "shared") {
            if inherited == Inherited::Nothing && take(&mut rest, "inherited columns") {
                inherited = Inherited::Columns;
            }
            if inherited == Inherited::Columns || take(&mut rest, "columns") {
                let mut values = serde_json::Deserializer::from_str(rest).into_iter();
                share.columns = Some(values.next()?.ok()?);
                rest = rest.get(values.byte_offset()..)?.trim_start();
            }
            if take(&mut rest, "where") {
                share.row_filter = Some(std::mem::take(&mut rest).to_owned());
            }
        } else {
            return None;
        }
        rest.is_empty().then_some(Label { share, inherited })
    }
}

/// Removes whole words from the start of a text, if it has them.
fn take(text: &mut &str, words: &str) -> bool {
    let rest = text
        .strip_prefix(words)
        .filter(|rest| !rest.starts_with(|next: char| next.is_alphanumeric() || next == '_'));
    rest.inspect(|rest| *text = rest.trim_start()).is_some()
}

impl fmt::Display for Label {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = |part| if self.inherited == part { "inherited " } else { "" };
        let level = if self.share.is_local { "local" } else { "shared" };
        write!(out, "{}{level}", mark(Inherited::All))?;
        if let Some(columns) = &self.share.columns {
            let list = serde_json::to_string(columns).map_err(|_| fmt::Error)?;
            write!(out, " {}columns {list}", mark(Inherited::Columns))?;
        }
        let mut filter = self.share.row_filter.iter();
        filter.try_for_each(|filter| write!(out, " where {filter}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_labels_keep_their_meaning() {
        let filtered = Share {
            row_filter: Some("(note <> ' columns where '::text)".to_owned()),
            ..Share::default()
        };
        let listed = Share {
            columns: Some(vec!["id".to_owned(), "a\"] where é".to_owned()]),
            ..filtered.clone()
        };
        let details = r#"columns ["id","a\"] where é"] where (note <> ' columns where '::text)"#;
        let whole = Share::default();
        for (own, share, text) in [
            (Some(&Share::LOCAL), &Share::LOCAL, "local".to_owned()),
            (None, &Share::LOCAL, "inherited local".to_owned()),
            (Some(&whole), &whole, "shared".to_owned()),
            (Some(&listed), &listed, format!("shared {details}")),
            (None, &listed, format!("inherited shared {details}")),
            (Some(&filtered), &listed, format!("shared inherited {details}")),
        ] {
            let label = Label::new(own, share.clone());
            assert_eq!(label.to_string(), text);
            assert_eq!(label.own_rule().as_ref(), own);
            assert_eq!(Label::parse(&text), Some(label));
        }
    }

    #[test]
    fn other_texts_are_no_labels() {
        for text in [
            "",
            "inherited",
            "locally",
            "local where true",
            "shared columns",
            "shared columns [1]",
            "shared columns [\"a\"] b",
            "shared inherited",
            "shared whereabouts",
        ] {
            assert_eq!(Label::parse(text), None, "{text}");
        }
    }
}

//! The options that select changes by their writer, for both `history` and `revert`.

use pontoon_client::Label;
use pontoon_proto::pb::pontoon::client::Stamp;

// A change must match one of the authors, if there are any, and also one of the labels. A doc comment would replace
// the help of the commands.
#[derive(clap::Args, Clone, Default)]
pub struct Writers {
    /// Only changes by this user, client, USER@CLIENT, USER@ or @CLIENT; repeat it to select several
    #[arg(id = "author", long, value_name = "NAME", value_parser = parse_author)]
    pub authors: Vec<String>,
    /// Only changes that were written with this label; repeat it to select several
    #[arg(id = "label", long, value_name = "LABEL")]
    pub labels: Vec<Label>,
}

impl Writers {
    pub fn is_everyone(&self) -> bool {
        self.authors.is_empty() && self.labels.is_empty()
    }

    pub fn include(&self, stamp: Option<&Stamp>) -> bool {
        let is_by = |name: &String| stamp.is_some_and(|stamp| stamp.is_by(name));
        let has_label = |label: &Label| stamp.is_some_and(|stamp| stamp.label == label.as_str());
        (self.authors.is_empty() || self.authors.iter().any(is_by))
            && (self.labels.is_empty() || self.labels.iter().any(has_label))
    }
}

/// Ignores the spaces around a name that was copied from a table.
fn parse_author(text: &str) -> Result<String, &'static str> {
    match text.trim() {
        "" => Err("the name is empty"),
        name => Ok(name.to_string()),
    }
}

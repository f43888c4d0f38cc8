//! A command with the placeholder `{name}` for a member's name.

const PLACEHOLDER: &str = "{name}";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template(String);

impl Template {
    pub fn parse(text: &str) -> Result<Template, String> {
        if text.contains(PLACEHOLDER) {
            Ok(Template(text.to_string()))
        } else {
            Err(format!(
                "{text:?} has no placeholder for the member's name: add {PLACEHOLDER}"
            ))
        }
    }

    /// The command for a member. The name comes from the cluster and a shell interprets it, so only plain
    /// words are accepted.
    pub fn fill(&self, name: &str) -> Result<String, String> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if !name.is_empty() && !name.starts_with('-') && name.chars().all(is_plain) {
            Ok(self.0.replace(PLACEHOLDER, name))
        } else {
            Err(format!(
                "the member's name {name:?} is not safe to use in a shell command"
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_placeholder_is_replaced() {
        let template = Template::parse("kill $(cat {name}.pid) # {name}").unwrap();
        assert_eq!(
            template.fill("n-1.a").as_deref(),
            Ok("kill $(cat n-1.a.pid) # n-1.a")
        );
        assert!(Template::parse("reboot").is_err_and(|why| why.contains("{name}")));
    }

    #[test]
    fn name_cannot_inject_a_command() {
        let template = Template::parse("stop {name}").unwrap();
        for name in ["", "a b", "$(reboot)", "a;b", "-f", "a'b", "a\nb", "ä"] {
            assert!(template.fill(name).is_err(), "{name}");
        }
    }
}

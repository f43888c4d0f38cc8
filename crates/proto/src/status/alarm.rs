//! Alarms in the `errors` of a status response, where etcd's protocol sends them as text.

use crate::pb::etcdserverpb::{AlarmMember, AlarmType};

/// Formats an alarm as etcd does, including the trailing space.
pub fn text(alarm: &AlarmMember) -> String {
    let name = alarm.alarm().as_str_name();
    format!("memberID:{} alarm:{name} ", alarm.member_id)
}

/// Returns the type of the alarm, or None if the text is another error.
pub fn parse(text: &str) -> Option<AlarmType> {
    AlarmType::from_str_name(text.split_once("alarm:")?.1.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_type_is_parsed_from_its_text() {
        let alarm = AlarmMember {
            member_id: 7,
            alarm: AlarmType::Nospace.into(),
        };
        assert_eq!(parse(&text(&alarm)), Some(AlarmType::Nospace));
        // etcd omits a member id of 0.
        assert_eq!(parse("alarm:CORRUPT "), Some(AlarmType::Corrupt));
        assert_eq!(parse("etcdserver: no leader"), None);
    }
}

//! Requests complete promptly even if leadership is transferred while they are in flight.

use std::collections::BTreeMap;
use std::time::Duration;

use checker::history::{Record, What};

use super::Violation;

/// Reports the first request that took longer than `limit`. Meaningful only for runs whose only
/// faults are leadership transfers.
pub fn late_response(records: &[Record], limit: Duration) -> Option<Violation> {
    let mut asked = BTreeMap::new();
    records.iter().find_map(|record| {
        let (operation, began) = match &record.what {
            What::Invoke(operation) => {
                asked.insert(record.process, (operation, record.time));
                return None;
            }
            What::Ok(_) | What::Fail(_) | What::Info(_) => asked.remove(&record.process)?,
            What::Watch(_) => return None,
        };
        let took = Duration::from_nanos(record.time - began);
        (took > limit).then(|| {
            let text = format!("client {} waited {took:?} for {operation:?}", record.process);
            Violation::new("prompt-response", text)
        })
    })
}

#[cfg(test)]
mod tests {
    use checker::op::{Operation, Put};

    use super::*;

    #[test]
    fn a_late_response_is_detected_and_a_missing_one_is_not() {
        let record = |time, process, what| Record { time, process, node: 1, what };
        let ask = || What::Invoke(Operation::Put(Put::default()));
        let records = [
            record(0, 1, ask()),
            record(1, 2, ask()),
            record(5, 1, What::Fail("no".into())),
            record(9, 2, What::Info("perhaps".into())),
            record(10, 1, ask()),
        ];
        assert_eq!(late_response(&records, Duration::from_nanos(8)), None);
        let late = late_response(&records, Duration::from_nanos(7)).map(|found| found.to_string());
        assert!(late.is_some_and(|text| text.contains("client 2 waited 8ns")));
    }
}

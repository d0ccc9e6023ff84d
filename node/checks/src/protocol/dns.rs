//! The DNS check: one query (RFC 1035) over UDP, TCP (RFC 7766) or TLS (RFC 7858).

use simple_dns::rdata::OPT;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE};

use super::{datagram, records};
use crate::built_in::Target;
use crate::connection::CheckSession;
use crate::failure::{Cause, CheckFailure, CurrentStep, Step};
use crate::options::{BadOption, Options};
use crate::text::{plain, quoted};

const QUERY: Step = Step::new(
    "query",
    "an answer to the question with NOERROR or NXDOMAIN",
);

/// Resolvers answer this name locally (RFC 6761 §6.3), so the check does not depend on their
/// upstream servers.
const DEFAULT_NAME: &str = "localhost";

/// The size of a reply that fits into any IPv6 packet (RFC 8200 §5).
const REPLY_BYTES_MAX: u16 = 1232;

/// The maximum number of unrelated datagrams to ignore. A few may be late responses to an earlier
/// user of the port, but more suggest an attack.
const STRAY_MAX: u32 = 64;

/// Validates and parses a DNS name.
pub(crate) fn checked_name(name: &str) -> Result<Name<'_>, BadOption> {
    let bad = || BadOption::Query(name.to_owned());
    let relative = name.strip_suffix('.').unwrap_or(name);
    // simple-dns ignores empty labels, so reject them here.
    if name.is_empty() || (!relative.is_empty() && relative.split('.').any(str::is_empty)) {
        return Err(bad());
    }
    Name::new(relative).map_err(|_| bad())
}

pub(super) async fn over_tcp(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let options = connection.options;
    let query = Query::new(options)?;
    let length = u16::try_from(query.bytes.len()).expect("a question is no longer than its name");
    let command = [&length.to_be_bytes(), &*query.bytes].concat();
    let step = &query.step;
    connection.send(step, &command).await?;
    let length = connection.read_exact(step, 2).await?;
    let length = length
        .into_iter()
        .fold(0, |length, byte| length << 8 | usize::from(byte));
    let answer = connection.read_exact(step, length).await?;
    match query.classify(&answer) {
        Classification::Stray => Err(step.failed(Cause::Response(format!(
            "{}, to another question",
            quoted(&answer)
        )))),
        Classification::Healthy => Ok(()),
        Classification::Unhealthy(cause) => Err(step.failed(cause)),
    }
}

pub(super) async fn over_udp(
    target: &Target,
    options: &Options,
    progress: &CurrentStep,
) -> Result<(), CheckFailure> {
    let query = Query::new(options)?;
    progress.set(&query.step);
    let mut stray = 0;
    let judge = |reply: &[u8]| match query.classify(reply) {
        Classification::Healthy => Some(Ok(())),
        Classification::Unhealthy(cause) => Some(Err(cause)),
        Classification::Stray if stray < STRAY_MAX => {
            stray += 1;
            None
        }
        Classification::Stray => {
            let said = quoted(reply);
            let cause = format!("{said}, like {STRAY_MAX} before it to another question");
            Some(Err(Cause::Response(cause)))
        }
    };
    let outcome = datagram::exchange(target, options, &query.bytes, judge).await;
    outcome.map_err(|cause| query.step.failed(cause))
}

/// A DNS query and its encoded form.
struct Query {
    id: u16,
    question: Question<'static>,
    bytes: Vec<u8>,
    /// The text that one record of the answer must have.
    expected: Option<String>,
    step: Step,
}

#[derive(Debug)]
enum Classification {
    Healthy,
    Unhealthy(Cause),
    /// The message is not a response to this query.
    Stray,
}

impl Query {
    fn new(options: &Options) -> Result<Self, CheckFailure> {
        let unable = |why: String| QUERY.failed(Cause::Local(why));
        // A random ID makes responses hard to spoof (RFC 5452 §9.2).
        let mut id = [0; 2];
        getrandom::fill(&mut id).map_err(|error| unable(error.to_string()))?;
        let id = u16::from_be_bytes(id);
        let name = checked_name(options.query.as_deref().unwrap_or(DEFAULT_NAME))
            .map_err(|error| unable(error.to_string()))?
            .into_owned();
        let kind = QTYPE::TYPE(options.query_type.0);
        let question = Question::new(name, kind, QCLASS::CLASS(CLASS::IN), false);
        let mut packet = Packet::new_query(id);
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        packet.questions.push(question.clone());
        let (expected, mut step) = (options.expect_text.as_deref(), QUERY);
        if let Some(text) = expected {
            step.expected = format!("a record with {}", quoted(text)).into();
            // Without EDNS, the answer has only 512 bytes (RFC 6891 §6.2.3).
            *packet.opt_mut() = Some(OPT {
                opt_codes: Vec::new(),
                udp_packet_size: REPLY_BYTES_MAX,
                version: 0,
            });
        }
        let bytes = packet
            .build_bytes_vec()
            .map_err(|error| unable(error.to_string()))?;
        Ok(Self {
            id,
            question,
            bytes,
            expected: expected.map(|text| String::from_utf8_lossy(text).into_owned()),
            step,
        })
    }

    fn classify(&self, bytes: &[u8]) -> Classification {
        // Compare the ID first, so that a malformed message with another ID is ignored.
        if bytes.get(..2) != Some(&self.id.to_be_bytes()) {
            return Classification::Stray;
        }
        let answer = match Packet::parse(bytes) {
            Ok(answer) => answer,
            Err(error) => {
                let why = plain(&error.to_string());
                let said = quoted(bytes);
                return Classification::Unhealthy(Cause::Response(format!(
                    "{said}, not a DNS message ({why})"
                )));
            }
        };
        if !answer.has_flags(PacketFlag::RESPONSE) {
            return Classification::Stray;
        }
        match (answer.rcode(), &*answer.questions) {
            // An error response may omit the question. Unbound does so when it refuses a query.
            (rcode, []) if rcode != RCODE::NoError => rcode_failure(bytes),
            (RCODE::NoError | RCODE::NameError, [question]) if self.is(question) => {
                self.search(&answer, bytes)
            }
            (_, [question]) if self.is(question) => rcode_failure(bytes),
            _ => Classification::Stray,
        }
    }

    /// Looks for the expected record. A truncated answer cannot show that it is missing, and a
    /// server also sends one to limit a client's rate.
    fn search(&self, answer: &Packet<'_>, bytes: &[u8]) -> Classification {
        let Some(expected) = &self.expected else {
            return Classification::Healthy;
        };
        let all = answer.answers.iter().map(|record| &record.rdata);
        if answer.has_flags(PacketFlag::TRUNCATION)
            || all.clone().any(|data| records::has(data, expected))
        {
            return Classification::Healthy;
        }
        if answer.rcode() != RCODE::NoError {
            return rcode_failure(bytes);
        }
        let found = Vec::from_iter(all.filter_map(records::text_of));
        Classification::Unhealthy(Cause::Response(match found.is_empty() {
            true => "empty".to_owned(),
            false => quoted(found.join(", ").as_bytes()),
        }))
    }

    fn is(&self, question: &Question<'_>) -> bool {
        let ours = self.question.qname.as_bytes();
        let theirs = question.qname.as_bytes();
        question.qtype == self.question.qtype
            && question.qclass == self.question.qclass
            && ours.count() == question.qname.as_bytes().count()
            && self
                .question
                .qname
                .as_bytes()
                .zip(theirs)
                .all(|(ours, theirs)| ours.eq_ignore_ascii_case(theirs))
    }
}

/// Returns a failure that gives the IANA name of the message's RCODE.
fn rcode_failure(bytes: &[u8]) -> Classification {
    const NAMES: [&str; 6] = [
        "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED",
    ];
    let rcode = bytes.get(3).map_or(0, |flags| flags & 0x0f);
    let name = NAMES.get(usize::from(rcode)).map_or_else(
        || format!("RCODE {rcode}"),
        |name| format!("{name} (RCODE {rcode})"),
    );
    Classification::Unhealthy(Cause::Response(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The DNS header holds an ID, flags and four counts (RFC 1035 §4.1.1).
    const HEADER_BYTES: usize = 12;

    fn query_for(name: &str) -> Query {
        let options = Options {
            query: Some(name.to_owned()),
            ..Options::default()
        };
        Query::new(&options).unwrap()
    }

    fn answer(query: &Query, change: impl FnOnce(&mut Packet<'static>)) -> Vec<u8> {
        let mut packet = Packet::new_reply(query.id);
        packet.questions.push(query.question.clone());
        change(&mut packet);
        packet.build_bytes_vec().unwrap()
    }

    #[test]
    fn only_the_answer_to_the_question_counts() {
        let query = query_for("www.Example.com.");
        let other = query_for("example.com");
        let healthy = |bytes: &[u8]| matches!(query.classify(bytes), Classification::Healthy);
        let stray = |bytes: &[u8]| matches!(query.classify(bytes), Classification::Stray);
        assert!(healthy(&answer(&query, |_| {})));
        assert!(healthy(&answer(&query, |packet| {
            *packet.rcode_mut() = RCODE::NameError;
        })));
        let mut lower = answer(&query, |_| {});
        lower[HEADER_BYTES..].make_ascii_lowercase();
        assert!(healthy(&lower));
        assert!(stray(&query.bytes), "the question itself");
        assert!(stray(&answer(&query, |packet| packet.questions.clear())));
        assert!(stray(&answer(&query, |packet| {
            packet.questions = vec![other.question.clone()];
        })));
        assert!(stray(&answer(&query, |packet| {
            packet.questions.push(query.question.clone());
        })));
        assert!(stray(&answer(&query, |packet| {
            packet.set_id(query.id.wrapping_add(1));
        })));
        assert!(stray(b""));
        let whole = answer(&query, |_| {});
        assert!(!healthy(&whole[..whole.len() - 1]));
    }

    #[test]
    fn a_server_that_gives_no_answer_to_the_question_is_ill_and_says_how() {
        let query = query_for("localhost");
        for (rcode, said) in [
            (RCODE::FormatError, "FORMERR (RCODE 1)"),
            (RCODE::ServerFailure, "SERVFAIL (RCODE 2)"),
            (RCODE::NotImplemented, "NOTIMP (RCODE 4)"),
            (RCODE::Refused, "REFUSED (RCODE 5)"),
            (RCODE::YXDOMAIN, "RCODE 6"),
        ] {
            let bytes = answer(&query, |packet| *packet.rcode_mut() = rcode);
            let Classification::Unhealthy(Cause::Response(cause)) = query.classify(&bytes) else {
                panic!("{rcode:?}");
            };
            assert_eq!(cause, said);
        }
    }

    #[test]
    fn a_refusal_need_not_repeat_the_question() {
        let query = query_for("localhost");
        let bytes = answer(&query, |packet| {
            *packet.rcode_mut() = RCODE::Refused;
            packet.questions.clear();
        });
        assert!(matches!(
            query.classify(&bytes),
            Classification::Unhealthy(_)
        ));
    }

    #[test]
    fn names_are_checked() {
        let long = "a".repeat(64);
        let longest = [
            "a".repeat(63),
            "b".repeat(63),
            "c".repeat(63),
            "d".repeat(61),
        ]
        .join(".");
        for good in [
            ".",
            "localhost",
            "localhost.",
            "a.b",
            "_sip._udp.a",
            &*longest,
        ] {
            assert!(checked_name(good).is_ok(), "{good}");
        }
        for bad in ["", "..", ".a", "a..b", "a..", &long, &format!("{longest}e")] {
            assert!(checked_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn no_bytes_are_too_strange() {
        let query = query_for("localhost");
        fuzzing::bytes!(|bytes: &[u8]| {
            let _any = query.classify(bytes);
            let ours = [&query.id.to_be_bytes(), bytes].concat();
            let _any = query.classify(&ours);
        });
    }
}

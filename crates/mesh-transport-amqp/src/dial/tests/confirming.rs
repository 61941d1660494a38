//! Confirmations, from frames that the client's own library writes.

use amq_protocol::frame::{AMQPFrame, gen_frame};
use amq_protocol::protocol::{AMQPClass, basic, channel};
use futures_util::io::Cursor;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _, FutureExt as _};
use proptest::prelude::*;
use tokio::sync::oneshot::Receiver;

use super::super::sift::{HEAD, Sift};
use super::super::{Confirms, Ledger, Verdict, unexplained};

fn frame(channel: u16, method: AMQPClass) -> Vec<u8> {
    gen_frame(&AMQPFrame::Method(channel, method))(Vec::new().into()).unwrap().into_inner().0
}

fn confirm(taken: bool, delivery_tag: u64, multiple: bool) -> AMQPClass {
    AMQPClass::Basic(match taken {
        true => basic::AMQPMethod::Ack(basic::Ack { delivery_tag, multiple }),
        false => basic::AMQPMethod::Nack(basic::Nack { delivery_tag, multiple, requeue: true }),
    })
}

fn note(confirms: &Confirms, channel: u16, method: AMQPClass) {
    let frame = frame(channel, method);
    confirms.note(channel, &frame[HEAD..frame.len() - 1]);
}

fn send(ledger: &Ledger) -> Receiver<Verdict> {
    ledger.enter(|_| Ok(())).unwrap()
}

fn told(mut verdict: Receiver<Verdict>) -> Option<Result<bool, String>> {
    verdict.try_recv().ok().map(|verdict| verdict.map_err(|why| why.to_string()))
}

#[test]
fn nobody_is_told_before_the_client_has_handled_it() {
    let mut sift = Sift::new(Cursor::new(frame(258, confirm(true, 1, false))), None);
    let ledger = sift.confirms().open(258);
    let verdict = send(&ledger);
    sift.read_to_end(&mut Vec::new()).now_or_never().unwrap().unwrap();
    assert!(verdict.is_empty());
    sift.flush().now_or_never().unwrap().unwrap();
    assert_eq!(told(verdict), Some(Ok(true)));
}

#[test]
fn a_frame_that_does_not_end_as_one_confirms_nothing() {
    let mut broken = frame(1, confirm(true, 1, false));
    *broken.last_mut().unwrap() = 0;
    let mut sift = Sift::new(Cursor::new(broken), None);
    let ledger = sift.confirms().open(1);
    let verdict = send(&ledger);
    sift.read_to_end(&mut Vec::new()).now_or_never().unwrap().unwrap();
    sift.confirms().end(unexplained());
    assert!(told(verdict).unwrap().is_err());
}

#[test]
fn a_closed_channel_fails_its_own_in_the_brokers_words_and_the_next_of_its_number_begins_anew() {
    let confirms = Confirms::default();
    let (ledger, other) = (confirms.open(1), confirms.open(2));
    let [first, second, beside] = [&ledger, &ledger, &other].map(|ledger| send(ledger));
    note(&confirms, 1, confirm(true, 1, false));
    let close = channel::Close {
        reply_code: 403,
        reply_text: "not you".into(),
        class_id: 60,
        method_id: 40,
    };
    note(&confirms, 1, AMQPClass::Channel(channel::AMQPMethod::Close(close)));
    let next = confirms.open(1);
    let anew = send(&next);
    note(&confirms, 1, confirm(false, 1, false));
    confirms.tell();
    assert_eq!([first, anew, beside].map(told), [Some(Ok(true)), Some(Ok(false)), None]);
    assert!(told(second).unwrap().unwrap_err().contains("not you"));
    assert!(ledger.enter(|_| panic!("sent")).is_err());
}

#[test]
fn the_end_of_the_connection_fails_all_but_what_was_confirmed_before() {
    let confirms = Confirms::default();
    let ledger = confirms.open(1);
    let (first, second) = (send(&ledger), send(&ledger));
    note(&confirms, 1, confirm(true, 1, true));
    confirms.end(unexplained());
    assert_eq!(told(first), Some(Ok(true)));
    assert!(told(second).unwrap().is_err());
    assert!(confirms.open(2).enter(|_| panic!("sent")).is_err());
}

#[test]
fn after_one_that_the_client_failed_no_number_is_sure_and_none_is_given() {
    let ledger = Confirms::default().open(1);
    assert!(ledger.enter(|_| Err(unexplained())).is_err());
    assert!(ledger.enter(|_| panic!("sent")).is_err());
}

proptest! {
    #[test]
    fn each_hears_the_first_word_that_was_said_of_it_after_it_was_sent(
        steps in prop::collection::vec((0..2_u16, prop::option::of((any::<[bool; 3]>(), 0..12_u64))), 0..60),
    ) {
        let confirms = Confirms::default();
        let mut channels = [0, 1].map(|channel| (confirms.open(channel), Vec::new()));
        for (channel, word) in steps {
            let (ledger, sent) = &mut channels[usize::from(channel)];
            let Some(([taken, multiple, handled], tag)) = word else {
                sent.push((send(ledger), None));
                continue;
            };
            note(&confirms, channel, confirm(taken, tag, multiple));
            for (number, (_, expected)) in (1..).zip(sent) {
                if number == tag || multiple && (number < tag || tag == 0) {
                    expected.get_or_insert(Ok(taken));
                }
            }
            if handled {
                confirms.tell();
            }
        }
        confirms.tell();
        for (verdict, expected) in channels.into_iter().flat_map(|(_, sent)| sent) {
            prop_assert_eq!(told(verdict), expected);
        }
    }
}

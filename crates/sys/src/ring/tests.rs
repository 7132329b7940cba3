//! The ring between two threads, and against a side that writes anything anywhere.

use super::*;
use std::time::Duration;

fn pair() -> (Arc<SharedMemory>, Producer, Consumer) {
    let (memory, _) = SharedMemory::create(c"ring", SIZE).unwrap();
    let memory = Arc::new(memory);
    let producer = Producer::new(Arc::clone(&memory), 0).unwrap();
    let consumer = Consumer::new(Arc::clone(&memory), 0).unwrap();
    (memory, producer, consumer)
}

fn take(consumer: &mut Consumer) -> Result<Option<Vec<u8>>, Broken> {
    if consumer.begin()?.is_none() {
        return Ok(None);
    }
    let mut record = Vec::new();
    consumer.append(&mut record);
    consumer.end();
    Ok(Some(record))
}

/// A small generator of numbers, so that a seed says everything.
fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *state >> 33
}

#[test]
fn records_of_all_lengths_arrive_while_both_sides_sleep_and_wake() {
    const COUNT: u64 = 30_000;
    let (_, mut producer, mut consumer) = pair();
    let length = |number: u64| match number % 100 {
        0 => MAX_RECORD,
        other => (other * 7 % 130) as usize,
    };
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for number in 0..COUNT {
                let body = vec![number as u8; length(number)];
                let (one, two) = body.split_at(body.len() / 3);
                while !producer.push(&[one, two]).unwrap() {
                    if producer.sleep().unwrap() {
                        futex::wait_any(&[(producer.bell().word(), 1)], None).unwrap();
                    }
                }
            }
        });
        let mut patience = Patience::default();
        for number in 0..COUNT {
            let record = loop {
                if let Some(record) = take(&mut consumer).unwrap() {
                    break record;
                }
                if consumer.shares_cpu() || !patience.spin(|| consumer.ready()) {
                    if consumer.sleep() {
                        let long = Some(Duration::from_secs(30));
                        futex::wait_any(&[(consumer.bell().word(), 1)], long).unwrap();
                    }
                    consumer.awake();
                }
            };
            assert_eq!(record.len(), length(number));
            assert!(record.iter().all(|byte| *byte == number as u8), "record {number}");
        }
        assert!(!consumer.ready());
    });
}

/// Two sides that answer each other, each with the ring that it writes and the one that it reads.
fn duplex() -> (Arc<SharedMemory>, [(Producer, Consumer); 2]) {
    let memory = Arc::new(SharedMemory::create(c"ring", 2 * SIZE).unwrap().0);
    let side = |out, back| {
        let producer = Producer::new(Arc::clone(&memory), out).unwrap().answering(back).unwrap();
        (producer, Consumer::new(Arc::clone(&memory), back).unwrap())
    };
    let sides = [side(0, SIZE), side(SIZE, 0)];
    (memory, sides)
}

/// Takes a record of at least one byte from the mailbox.
fn take_short(consumer: &mut Consumer) -> Option<Vec<u8>> {
    let (head, rest) = consumer.peek_short::<1>()?;
    let mut record = head.to_vec();
    assert!(consumer.take_short::<1>(&mut record) && record.len() == 1 + rest);
    Some(record)
}

#[test]
fn the_mailbox_is_free_when_its_receipt_has_come_and_not_before() {
    let (_, [(mut asks, mut hears), (mut answers, mut serves)]) = duplex();
    assert!(!asks.push_short(&[1], &[0; MAX_SHORT]));
    for number in 0..3 {
        assert!(asks.push_short(&[number], &[0; MAX_SHORT - 1]));
        assert!(!asks.push_short(&[9], &[]), "it was not read");
        assert_eq!(take_short(&mut serves).unwrap()[0], number);
        assert!(!asks.push_short(&[9], &[]), "nobody has said so");
        assert!(answers.push_short(&[number], &[]));
        assert_eq!(take(&mut hears), Ok(Some(vec![number])));
    }
    assert!(!pair().1.push_short(&[1], &[]), "no receipt would ever come");
}

#[test]
fn records_of_mailbox_and_queue_keep_their_order_round_after_round() {
    for seed in 0..12 {
        let (_, mut sides) = duplex();
        let mut sent = [0; 2].map(|_| std::collections::VecDeque::new());
        let (mut random, mut shorts) = (seed, 0);
        for step in 0..120_000u32 {
            // For long stretches one side is silent, and an old label stays while the other one goes round.
            let side = (next(&mut random) % 2 * u64::from(step / 30_000 % 2)) as usize;
            if next(&mut random).is_multiple_of(2) {
                let (head, producer) = ([step as u8], &mut sides[side].0);
                let body = vec![(step >> 8) as u8; next(&mut random) as usize % 140];
                let is_short =
                    !next(&mut random).is_multiple_of(4) && producer.push_short(&head, &body);
                shorts += u32::from(is_short);
                if is_short || producer.push(&[&head, &body]).unwrap() {
                    sent[side].push_back([&head[..], &body].concat());
                }
                continue;
            }
            let consumer = &mut sides[1 - side].1;
            for _ in 0..2 {
                let short = next(&mut random).is_multiple_of(2).then(|| take_short(consumer));
                let record = short.flatten().or_else(|| take(consumer).unwrap());
                assert_eq!(record, sent[side].pop_front(), "seed {seed}, step {step}");
            }
        }
        assert!(shorts > 1000, "seed {seed}: {shorts}");
    }
}

/// The reader looks only now and then whether the writer sleeps, but in time.
#[test]
fn a_writer_that_sleeps_is_woken_before_all_is_read() {
    for seed in 0..500 {
        let (memory, mut producer, mut consumer) = pair();
        let mut random = seed;
        let longest = [8, 500, MAX_RECORD][seed as usize % 3];
        loop {
            let body = vec![1; next(&mut random) as usize % (longest + 1)];
            if !producer.push(&[&body]).unwrap() {
                break;
            }
            // So that it begins anywhere, and the reader has seen only a part of what there is.
            if next(&mut random) % 5 < 2 {
                assert!(take(&mut consumer).unwrap().is_some());
            }
        }
        assert!(producer.sleep().unwrap(), "seed {seed}: a full ring");
        while take(&mut consumer).unwrap().is_some() {}
        let sleeps = memory.word(WRITER_SLEEPS).unwrap().load(Ordering::Relaxed);
        assert_eq!(sleeps, 0, "seed {seed}");
    }
}

/// What a hostile side may do: any word and any byte, at any time. Whatever comes out is bounded, and
/// no call panics, blocks or leaves the mapping.
#[test]
fn a_hostile_side_brings_nonsense_or_breaks_the_ring_and_nothing_else() {
    let seeds = std::env::var("DVS_SEED").ok().and_then(|seed| seed.parse().ok());
    let seeds = seeds.map_or(0..400, |seed: u64| seed..seed + 1);
    let mut broken = [0, 0];
    for seed in seeds {
        let (memory, mut producer, mut consumer) = pair();
        let mut random = seed + 1;
        for step in 0..300 {
            match next(&mut random) % 8 {
                0 | 1 => {
                    let word = [TAIL, HEAD, READER_SLEEPS, WRITER_SLEEPS, WRITER_CPU, HEADER]
                        [(next(&mut random) % 6) as usize];
                    let value = match next(&mut random) % 4 {
                        0 => next(&mut random) as u32,
                        1 => (next(&mut random) % 4096) as u32,
                        2 => u32::MAX - (next(&mut random) % 16) as u32,
                        _ => producer
                            .tail
                            .wrapping_add((next(&mut random) % 64) as u32 * LINE as u32),
                    };
                    memory.word(word).unwrap().store(value, Ordering::Relaxed);
                }
                2 => {
                    let at = HEADER + next(&mut random) as usize % (CAPACITY - 4);
                    assert!(memory.write(at, &(next(&mut random) as u32).to_le_bytes()));
                }
                3..=5 => {
                    let body = vec![1; next(&mut random) as usize % MAX_RECORD];
                    if producer.push(&[&body]).is_err() {
                        broken[0] += 1;
                        break;
                    }
                }
                _ => match take(&mut consumer) {
                    Ok(record) => assert!(
                        record.is_none_or(|record| record.len() <= MAX_RECORD),
                        "seed {seed}, step {step}"
                    ),
                    Err(Broken) => {
                        broken[1] += 1;
                        break;
                    }
                },
            }
        }
    }
    assert!(std::env::var("DVS_SEED").is_ok() || (broken[0] > 0 && broken[1] > 0), "{broken:?}");
}

use super::former::{FormerLogs, REPLICAS};
use super::*;
use dvs_api::manage::{OutputGap, OutputPiece};

const SMALL: u64 = 1 << 20;

fn open(folder: &Path, limit: u64) -> Arc<Output> {
    Output::open(folder, limit, Budget::new(folder)).unwrap()
}

fn scratch() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

fn text(pieces: &[OutputPiece]) -> String {
    pieces.iter().map(|piece| String::from_utf8_lossy(&piece.bytes)).collect()
}

fn drain(mut next: impl FnMut() -> Result<Option<Batch>>) -> (Vec<OutputPiece>, Vec<OutputGap>) {
    let (mut pieces, mut gaps) = (Vec::new(), Vec::new());
    while let Some(batch) = next().unwrap() {
        match batch {
            Batch::Pieces(more) => pieces.extend(more),
            Batch::Gap(gap) => gaps.push(gap),
        }
    }
    (pieces, gaps)
}

fn read(
    output: &Output,
    since: Option<i64>,
    tail: Option<u64>,
) -> (Vec<OutputPiece>, Vec<OutputGap>) {
    let mut reader = output.reader(Range { since, tail }, output.end()).unwrap();
    drain(|| reader.read(output.end()))
}

fn all(output: &Output) -> String {
    text(&read(output, None, None).0)
}

fn lines(numbers: std::ops::Range<u32>) -> String {
    numbers.map(|it| it.to_string() + "\n").collect()
}

/// Writes numbered lines in pieces that ignore their ends.
fn count(output: &Output, numbers: std::ops::Range<u32>) {
    lines(numbers).as_bytes().chunks(5000).for_each(|it| output.append(1, 0, it));
}

#[test]
fn a_throttling_follower_gets_everything_and_another_notices_its_gap() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    let [mut throttling, mut other] =
        [true, false].map(|it| output.follow(Range::default(), it).unwrap());
    let count = 12 * SMALL as usize / MAX_PIECE;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 0..count {
                output.await_followers();
                output.append(1, 0, &[number as u8 | 0x80; MAX_PIECE]);
            }
        });
        let mut next = 0;
        while next < count {
            let lag = lock(&output.state).written - (next * (HEADER + MAX_PIECE)) as u64;
            assert!(lag <= MAX_LAG + (HEADER + MAX_PIECE) as u64);
            let Some(batch) = throttling.read(Duration::from_secs(1)).unwrap() else { continue };
            let Batch::Pieces(pieces) = batch else { panic!("{batch:?}") };
            for piece in pieces {
                assert_eq!(piece.bytes[0], next as u8 | 0x80);
                next += 1;
            }
        }
    });
    assert_eq!(drain(|| other.read(Duration::ZERO)).1, [OutputGap::Missed]);
}

#[test]
fn output_is_kept_over_a_restart() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    output.append(1, 5, b"one\n");
    output.append(2, 6, b"two\n");
    drop(output);
    // Half a piece, as a crash leaves it.
    let path = folder.path().join("log.5.0");
    fs::write(&path, [fs::read(&path).unwrap(), vec![1, 0, 0]].concat()).unwrap();
    let output = open(folder.path(), SMALL);
    output.append(1, 7, b"three\n");
    let pieces = read(&output, None, None).0;
    assert_eq!(text(&pieces), "one\ntwo\nthree\n");
    assert_eq!((pieces[1].stream, pieces[1].time), (2, 6));
    assert_eq!(text(&read(&output, Some(6), None).0), "two\nthree\n");
}

#[test]
fn the_two_files_of_earlier_releases_are_read_and_continued() {
    let folder = scratch();
    for (name, time, bytes) in [("output.1", 3, b"old\n"), ("output", 4, b"new\n")] {
        fs::write(folder.path().join(name), Piece { stream: 1, time, bytes }.encode()).unwrap();
    }
    let output = open(folder.path(), SMALL);
    output.append(1, 1, b"next\n");
    let (pieces, gaps) = read(&output, None, None);
    assert_eq!((text(&pieces).as_str(), gaps), ("old\nnew\nnext\n", Vec::new()));
}

#[test]
fn the_last_lines_are_found() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    output.append(1, 1, b"a\nb\nc");
    output.append(1, 2, b"c\nd\n");
    let tail = |lines| text(&read(&output, None, Some(lines)).0);
    assert_eq!(
        [0, 1, 2, 4, 99].map(tail),
        ["", "d\n", "cc\nd\n", "a\nb\ncc\nd\n", "a\nb\ncc\nd\n"]
    );
    output.append(1, 3, b"open");
    assert_eq!([2, 1].map(tail), ["d\nopen", "open"]);
}

#[test]
fn a_log_stays_within_its_limit_and_says_that_its_beginning_is_gone() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    count(&output, 0..100_000);
    assert_eq!((all(&output), read(&output, None, None).1), (lines(0..100_000), Vec::new()));
    count(&output, 100_000..500_000);
    let size: u64 = segment::sizes(folder.path()).iter().map(|it| it.1).sum();
    assert!((SMALL * 8 / 10..SMALL * 11 / 10).contains(&size), "{size}");
    let (pieces, gaps) = read(&output, None, None);
    let first = text(&pieces).lines().next().unwrap().parse().unwrap();
    assert!(text(&pieces) == lines(first..500_000) && gaps == [OutputGap::Rotated]);
    let (tail, gaps) = read(&output, None, Some(90_000));
    assert!(text(&tail) == lines(410_000..500_000) && gaps.is_empty());
    assert_eq!(read(&output, None, Some(400_000)).1, [OutputGap::Rotated]);
    assert_eq!(read(&output, Some(pieces[0].time), None), (pieces, Vec::new()));
}

#[test]
fn a_slow_follower_gets_whole_lines_on_both_sides_of_its_gap() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    count(&output, 0..10);
    let [mut slow, mut quick] = [(); 2].map(|()| output.follow(Range::default(), false).unwrap());
    let mut followed = String::new();
    for start in (10..500_000).step_by(10_000) {
        count(&output, start..start + 10_000);
        followed += &text(&drain(|| quick.read(Duration::ZERO)).0);
    }
    assert!(followed == lines(0..500_010), "a follower that keeps up misses nothing");
    let (pieces, gaps) = drain(|| slow.read(Duration::ZERO));
    let numbers = Vec::from_iter(text(&pieces).lines().map(|it| it.parse::<u32>().unwrap()));
    let jumps = numbers.windows(2).filter(|it| it[0] + 1 != it[1]).count();
    assert_eq!((jumps, gaps, numbers.last()), (1, vec![OutputGap::Missed], Some(&500_009)));
}

#[test]
fn a_follower_finishes_a_log_that_is_removed() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    let mut follower = output.follow(Range::default(), false).unwrap();
    count(&output, 0..100_000);
    output.retain_for_readers();
    drop(folder);
    let (pieces, gaps) = drain(|| follower.read(Duration::ZERO));
    assert!(text(&pieces) == lines(0..100_000) && gaps.is_empty());
}

#[test]
fn followers_see_what_stays_and_every_piece_has_its_time() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    output.append(1, 5, b"one");
    let mut follower = output.follow(Range { tail: Some(0), since: None }, false).unwrap();
    let mark = output.append_unseen(1, 5, b"two");
    // It reaches into further segments.
    output.append_unseen(1, 6, lines(0..50_000).as_bytes());
    assert_eq!((follower.read(Duration::ZERO).unwrap(), output.end()), (None, 5));
    drop((follower, output));
    let output = open(folder.path(), SMALL);
    output.go_back(mark).unwrap();
    output.append(2, 3, b"three");
    let after = read(&output, Some(6), None).0;
    assert_eq!(text(&after), "twothree");
    assert!(5 < after[0].time && after[0].time < after[1].time, "a clock that went back");
    assert_eq!(output.end(), after[1].time);
}

#[test]
fn a_follower_waits() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    let mut follower = output.follow(Range::default(), false).unwrap();
    assert_eq!(follower.read(Duration::from_millis(1)).unwrap(), None);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| follower.read(Duration::from_secs(60)).unwrap());
        output.append(1, 1, b"late");
        let piece = OutputPiece { stream: 1, time: 1, bytes: b"late".into() };
        assert_eq!(reader.join().unwrap(), Some(Batch::Pieces(vec![piece])));
    });
}

#[test]
fn long_pieces_are_cut() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    output.append(1, 1, &vec![b'y'; 3 * MAX_PIECE + 1]);
    assert_eq!((read(&output, None, None).0.len(), all(&output).len()), (4, 3 * MAX_PIECE + 1));
}

#[test]
fn output_that_the_disk_has_lost_is_marked() {
    let folder = scratch();
    let output = open(folder.path(), SMALL);
    output.append(1, 5, b"zero\n");
    let swap =
        |file| std::mem::replace(&mut lock(&output.state).newest.as_mut().unwrap().file, file);
    let disk = swap(Arc::new(File::options().write(true).open("/dev/full").unwrap()));
    output.append(1, 5, b"one\n");
    output.append(1, 5, b"two\n");
    swap(disk);
    output.append(1, 5, b"three\n");
    assert_eq!(all(&output), "zero\ndvs: 8 bytes of output could not be written to disk\nthree\n");
}

#[test]
fn adopted_logs_are_ordered_by_time() {
    let (state, folders) = (scratch(), [(); 3].map(|()| scratch()));
    let [first, second, third] = folders.each_ref().map(|it| open(it.path(), SMALL));
    first.append(1, 10, b"first\n");
    second.append(1, 20, b"second\n");
    third.inherit(&first).unwrap();
    assert_eq!(all(&third), "first\n");
    let former = FormerLogs::new(state.path(), REPLICAS, "n1");
    former.add("it", &second).unwrap();
    assert_eq!(former.list(), [("it".into(), 20, (HEADER + 7) as u64)]);
    third.adopt(&former.folder("it")).unwrap();
    third.append(1, 30, b"third\n");
    let (pieces, gaps) = read(&third, None, None);
    assert_eq!((text(&pieces).as_str(), gaps), ("first\nsecond\nthird\n", Vec::new()));
    former.remove("it");
    assert_eq!(fs::read_dir(state.path()).unwrap().count(), 0);
}

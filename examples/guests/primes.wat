;; A WASI command in the text format. `primes.wat N` counts the primes below ten million N times, and prints each count.
(module
  (import "wasi_snapshot_preview1" "args_get" (func $args_get (param i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $fd_write (param i32 i32 i32 i32) (result i32)))
  ;; The first page holds the line and the arguments. The sieve follows.
  (memory (export "memory") 160)
  (global $sieve i32 (i32.const 65536))
  (global $limit i32 (i32.const 10000000))

  (func $count_primes (result i32) (local $number i32) (local $multiple i32) (local $count i32)
    (memory.fill (global.get $sieve) (i32.const 0) (global.get $limit))
    (local.set $number (i32.const 2))
    (loop $numbers
      (if (i32.eqz (i32.load8_u (i32.add (global.get $sieve) (local.get $number))))
        (then
          (local.set $count (i32.add (local.get $count) (i32.const 1)))
          (local.set $multiple (local.get $number))
          (loop $multiples
            (i32.store8 (i32.add (global.get $sieve) (local.get $multiple)) (i32.const 1))
            (local.tee $multiple (i32.add (local.get $multiple) (local.get $number)))
            (br_if $multiples (i32.lt_u (global.get $limit))))))
      (local.tee $number (i32.add (local.get $number) (i32.const 1)))
      (br_if $numbers (i32.lt_u (global.get $limit))))
    (local.get $count))

  (func $print (param $number i32) (local $start i32)
    (i32.store8 (local.tee $start (i32.const 31)) (i32.const 10))
    (loop $digits
      (local.tee $start (i32.sub (local.get $start) (i32.const 1)))
      (i32.store8 (i32.add (i32.const 48) (i32.rem_u (local.get $number) (i32.const 10))))
      (br_if $digits (local.tee $number (i32.div_u (local.get $number) (i32.const 10)))))
    (i32.store (i32.const 0) (local.get $start))
    (i32.store (i32.const 4) (i32.sub (i32.const 32) (local.get $start)))
    (drop (call $fd_write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8))))

  ;; The first argument as a number; 0 without one.
  (func $argument (result i32) (local $at i32) (local $digit i32) (local $number i32)
    (drop (call $args_get (i32.const 64) (i32.const 1024)))
    (local.set $at (i32.load (i32.const 68)))
    (loop $digits
      (local.tee $digit (i32.sub (i32.load8_u (local.get $at)) (i32.const 48)))
      (if (i32.lt_u (i32.const 10))
        (then
          (local.set $number (i32.add (i32.mul (local.get $number) (i32.const 10)) (local.get $digit)))
          (local.set $at (i32.add (local.get $at) (i32.const 1)))
          (br $digits))))
    (local.get $number))

  (func (export "_start") (local $rounds i32)
    (local.set $rounds (call $argument))
    (loop $again
      (if (local.get $rounds)
        (then
          (call $print (call $count_primes))
          (local.set $rounds (i32.sub (local.get $rounds) (i32.const 1)))
          (br $again))))))

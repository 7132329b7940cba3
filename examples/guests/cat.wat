;; `cat.wat PATH` looks for PATH in every folder that the module may use, and prints the first 32 KiB of the file.
;; It exits with 1 if it finds none.
(module
  (import "wasi_snapshot_preview1" "args_get" (func $args_get (param i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "args_sizes_get" (func $args_sizes_get (param i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_prestat_get" (func $fd_prestat_get (param i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "path_open"
    (func $path_open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_read" (func $fd_read (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $fd_write (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "proc_exit" (func $proc_exit (param i32)))
  (memory (export "memory") 1)
  ;; One buffer: 32 KiB at address 32768.
  (data (i32.const 0) "\00\80\00\00\00\80\00\00")

  (func (export "_start") (local $path i32) (local $length i32) (local $folder i32)
    (drop (call $args_sizes_get (i32.const 8) (i32.const 12)))
    (drop (call $args_get (i32.const 64) (i32.const 1024)))
    (local.set $path (i32.load (i32.const 68)))
    (local.set $length (i32.sub (i32.add (i32.const 1023) (i32.load (i32.const 12))) (local.get $path)))
    (local.set $folder (i32.const 2))
    (loop $folders
      (local.set $folder (i32.add (local.get $folder) (i32.const 1)))
      (if (call $fd_prestat_get (local.get $folder) (i32.const 16)) (then (call $proc_exit (i32.const 1))))
      ;; Follows symbolic links, and asks for the right to read.
      (br_if $folders (call $path_open (local.get $folder) (i32.const 1) (local.get $path) (local.get $length)
        (i32.const 0) (i64.const 2) (i64.const 0) (i32.const 0) (i32.const 24))))
    (drop (call $fd_read (i32.load (i32.const 24)) (i32.const 0) (i32.const 1) (i32.const 4)))
    (drop (call $fd_write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))))

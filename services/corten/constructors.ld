/* Keeps the loader from running RocksDB's static constructors, whose tables of options would otherwise be on the heap
   of every applet. main.rs runs them for the store, the only crate that may depend on RocksDB. */
SECTIONS {
    .deferred_init_array : ALIGN(8) {
        HIDDEN(deferred_init_array_start = .);
        KEEP(*librocksdb.a:*(.init_array))
        HIDDEN(deferred_init_array_end = .);
    }
} INSERT BEFORE .init_array;

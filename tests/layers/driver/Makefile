obj-m := corten_test.o

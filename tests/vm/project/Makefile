# Builds `sum`, which adds the squares of 1 to 12, each from an object file of its own.
numbers := $(shell seq 12)

sum: main.c $(numbers:%=square%.o)
	cc -o $@ $^

square%.o: square.c
	cc -DN=$* -c -o $@ $<

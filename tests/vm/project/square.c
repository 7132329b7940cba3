extern int sum;

__attribute__((constructor)) static void add_square(void) { sum += N * N; }

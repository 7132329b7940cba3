#include <stdio.h>

int sum;

int main(void) { return printf("%d\n", sum) < 0; }

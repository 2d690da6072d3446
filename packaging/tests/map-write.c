// map-write FILE OFFSET: stores an X at that offset of the file through a shared mapping.
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

int main(int count, char **arguments) {
    if (count != 3) {
        return 2;
    }
    size_t offset = strtoul(arguments[2], NULL, 10);
    int file = open(arguments[1], O_RDWR);
    char *bytes = mmap(NULL, offset + 1, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (bytes == MAP_FAILED) {
        perror(arguments[1]);
        return 1;
    }
    bytes[offset] = 'X';
    return munmap(bytes, offset + 1) != 0 || close(file) != 0;
}

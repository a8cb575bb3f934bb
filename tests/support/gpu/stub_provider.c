/* The functions beyond stub_cudart.c that ONNX Runtime's real CUDA provider calls to open a session.
   Stub device memory is host memory, so the weights can be copied. Nothing can be computed. */
#include <stdlib.h>
#include <string.h>

enum { SUCCESS = 0, OUT_OF_MEMORY = 2 };
static char handle;

int cudaMallocHost(void **address, size_t size) { return (*address = malloc(size)) ? SUCCESS : OUT_OF_MEMORY; }
int cudaMemset(void *target, int byte, size_t size) { memset(target, byte, size); return SUCCESS; }
int cudaMemcpy(void *target, const void *source, size_t size) { memmove(target, source, size); return SUCCESS; }
int cudaMemcpyAsync(void *target, const void *source, size_t size) { return cudaMemcpy(target, source, size); }

static int create(void **result) { *result = &handle; return SUCCESS; }
static int ignore(void) { return SUCCESS; }
int cublasCreate_v2(void **) __attribute__((alias("create")));
int cublasLtCreate(void **) __attribute__((alias("create")));
int cublasSetStream_v2(void) __attribute__((alias("ignore")));
int cublasDestroy_v2(void) __attribute__((alias("ignore")));
int cublasLtDestroy(void) __attribute__((alias("ignore")));
int cudaStreamDestroy(void) __attribute__((alias("ignore")));

int cudnnCreate(void **) __attribute__((alias("create")));
int cudnnSetStream(void) __attribute__((alias("ignore")));
int cudnnDestroy(void) __attribute__((alias("ignore")));

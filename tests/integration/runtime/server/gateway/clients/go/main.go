// Streams copies of a serialized ModelInferRequest with grpc-go, and writes the length-prefixed responses to stdout.
//
// Usage: client ADDRESS REQUEST_FILE COUNT WINDOW_BYTES; a window of 0 is the default.
package main

import (
	"bufio"
	"context"
	"encoding/binary"
	"io"
	"log"
	"os"
	"slices"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const idTag = 0x1a // field 3 of ModelInferRequest

// rawCodec passes serialized messages through.
type rawCodec struct{}

func (rawCodec) Name() string                  { return "proto" }
func (rawCodec) Marshal(v any) ([]byte, error) { return v.([]byte), nil }
func (rawCodec) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = slices.Clone(data)
	return nil
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	request, count := must(os.ReadFile(os.Args[2])), must(strconv.Atoi(os.Args[3]))
	options := []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
	if window := int32(must(strconv.Atoi(os.Args[4]))); window > 0 {
		options = append(options, grpc.WithInitialWindowSize(window), grpc.WithInitialConnWindowSize(window))
	}
	connection := must(grpc.NewClient(os.Args[1], options...))
	stream := must(connection.NewStream(
		context.Background(),
		&grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
		"/inference.GRPCInferenceService/ModelStreamInfer",
		grpc.ForceCodec(rawCodec{}),
	))
	go func() {
		defer stream.CloseSend()
		for i := range count {
			id := strconv.Itoa(i)
			if stream.SendMsg(slices.Concat(request, []byte{idTag, byte(len(id))}, []byte(id))) != nil {
				return // RecvMsg reports the status
			}
		}
	}()
	out := bufio.NewWriter(os.Stdout)
	defer out.Flush()
	for {
		var response []byte
		err := stream.RecvMsg(&response)
		if err == io.EOF {
			return
		}
		must(response, err)
		must(out.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(response))), response...)))
	}
}
